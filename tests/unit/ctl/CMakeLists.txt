seqsync_test(test_ctl_text LABEL unit valgrind SOURCES test_ctl_text.c LINK seqsync_ctl)
seqsync_test(test_ctl_parse LABEL unit valgrind SOURCES test_ctl_parse.c LINK seqsync_ctl seqsync_test_support)
target_compile_definitions(test_ctl_parse PRIVATE SOURCE_FOLDER="${CMAKE_SOURCE_DIR}")
seqsync_test(test_ctl_output LABEL unit valgrind SOURCES test_ctl_output.c LINK seqsync_ctl)
seqsync_test(test_ctl_show LABEL unit
    SOURCES test_ctl_show.c test_ctl_answer.c
    LINK seqsync_ctl seqsync_test_support Threads::Threads)

# seqctl run with a stand-in for the daemon, which does what a healthy daemon never does.
seqsync_program(ctl_stand_in SOURCES ctl_stand_in.c)
seqsync_test(test_ctl_run LABEL unit slow thorough TIMEOUT 180
    SOURCES test_ctl_run.c
    LINK seqsync_test_support)
target_compile_definitions(test_ctl_run PRIVATE
    SEQCTL="$<TARGET_FILE:seqctl>" STAND_IN="$<TARGET_FILE:ctl_stand_in>")
add_dependencies(test_ctl_run seqctl ctl_stand_in)

# seqctl run in odd surroundings, which the test program makes itself.
seqsync_test(test_ctl_guard LABEL unit TIMEOUT 180
    SOURCES test_ctl_guard.c
    LINK seqsync_test_support PkgConfig::JANSSON)
target_compile_definitions(test_ctl_guard PRIVATE SEQCTL="$<TARGET_FILE:seqctl>"
    STAND_IN="$<TARGET_FILE:ctl_stand_in>" SELF="$<TARGET_FILE:test_ctl_guard>")
add_dependencies(test_ctl_guard seqctl ctl_stand_in)

seqsync_test(test_ctl_ask LABEL unit TIMEOUT 90
    SOURCES test_ctl_ask.c
    LINK seqsync_test_support)
target_compile_definitions(test_ctl_ask PRIVATE SEQCTL="$<TARGET_FILE:seqctl>")
add_dependencies(test_ctl_ask seqctl)

seqsync_test(test_ctl_plan LABEL unit
    SOURCES test_ctl_plan.c ${CMAKE_SOURCE_DIR}/tests/bench/bench_plan_data.c
    LINK seqsync_ctl seqsync_test_support PkgConfig::JANSSON)
target_compile_definitions(test_ctl_plan PRIVATE SOURCE_FOLDER="${CMAKE_SOURCE_DIR}")

seqsync_test(test_ctl_files LABEL unit SOURCES test_ctl_files.c LINK seqsync_ctl seqsync_test_support)
