set_property(DIRECTORY PROPERTY LABELS valgrind)

# libseqsync against a daemon that the test plays. The wire code and the planner are the real ones.
seqsync_test(test_lib_pure LABEL unit SOURCES test_lib_pure.c LINK seqsync)
seqsync_static(test_lib_fixture SOURCES test_lib_fixture.c
    LINK seqsync seqsync_plan seqsync_proto cmocka Threads::Threads)
foreach(test session step wait malformed misuse)
    seqsync_test(test_lib_${test} LABEL unit SOURCES test_lib_${test}.c LINK test_lib_fixture)
endforeach()
# The short way is no part of what the library exports.
seqsync_test(test_lib_short LABEL unit tsan no-valgrind
    SOURCES test_lib_short.c ${CMAKE_SOURCE_DIR}/client/lib/intranode/short.c
        ${CMAKE_SOURCE_DIR}/client/lib/intranode/turn.c
    LINK seqsync_core seqsync_proto Threads::Threads m)
seqsync_test(test_lib_short_bucket LABEL unit tsan no-valgrind
    SOURCES test_lib_short_bucket.c ${CMAKE_SOURCE_DIR}/client/lib/intranode/short_bucket.c
        ${CMAKE_SOURCE_DIR}/client/lib/intranode/short_mean.c ${CMAKE_SOURCE_DIR}/client/lib/intranode/turn.c
    LINK seqsync_math seqsync_proto Threads::Threads m)

# The whole build is installed, so all of it must be there.
add_test(NAME test_consumer COMMAND ${PROJECT_SOURCE_DIR}/tests/consumer/run.sh ${CMAKE_BINARY_DIR})
set_tests_properties(test_consumer PROPERTIES LABELS "unit;no-valgrind" TIMEOUT 180 COST 180)
seqsync_test(test_share LABEL unit SOURCES test_share.c ${CMAKE_SOURCE_DIR}/client/lib/share.c
    LINK test_plan_fixture)
