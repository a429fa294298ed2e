set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(split_worker SOURCES ${here}/split_worker.c LINK seqsync seqsync_attention m)
seqsync_test(test_splits LABEL integration TIMEOUT 300 SOURCES ${here}/test_splits.c
    LINK seqsync_test_support)
add_dependencies(test_splits split_worker seqsyncd seqctl)
