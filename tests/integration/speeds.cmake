set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(speed_worker SOURCES ${here}/speed_worker.c
    LINK seqsync seqsync_attention PkgConfig::OPENBLAS)
seqsync_test(test_speeds LABEL integration thorough TIMEOUT 600 SOURCES ${here}/test_speeds.c LINK seqsync_test_support)
add_dependencies(test_speeds speed_worker seqsyncd seqctl)
