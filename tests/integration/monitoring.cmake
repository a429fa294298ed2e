# Metrics, alert rules, journal fields and seqctl doctor.
set(here ${CMAKE_CURRENT_LIST_DIR}/monitoring)
seqsync_test(test_metrics_port LABEL unit TIMEOUT 60
    SOURCES ${here}/test_metrics_port.c ${here}/loopback.c
    LINK seqsync_net)
seqsync_test(test_metrics LABEL integration no-asan thorough TIMEOUT 120
    SOURCES ${here}/test_metrics.c ${here}/loopback.c
    LINK seqsync_test_support seqsync_proto m)
target_compile_definitions(test_metrics PRIVATE SOURCE_FOLDER="${CMAKE_SOURCE_DIR}")
seqsync_test(test_doctor LABEL integration TIMEOUT 120
    SOURCES ${here}/test_doctor.c
    LINK seqsync_test_support seqsync_ctl)
add_dependencies(test_metrics scenario_worker seqsyncd seqctl)
add_dependencies(test_doctor seqsyncd seqctl seqsync_attention)
add_test(NAME test_journal COMMAND ${here}/journal.sh $<TARGET_FILE:seqsyncd> $<TARGET_FILE:scenario_worker>)
set_tests_properties(test_journal PROPERTIES LABELS "integration;no-asan" TIMEOUT 120 SKIP_RETURN_CODE 77)
seqsync_program(run_worker SOURCES ${here}/run_worker.c LINK seqsync Threads::Threads)
seqsync_test(test_runs LABEL integration thorough TIMEOUT 300
    SAMPLE_CASES "any_node_*"
    SOURCES ${here}/test_runs.c LINK seqsync_test_support)
add_dependencies(test_runs run_worker seqsyncd seqctl)
