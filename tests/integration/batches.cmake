set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(batch_worker SOURCES ${here}/batch_worker.c LINK seqsync seqsync_attention m)
seqsync_test(test_batches LABEL integration thorough TIMEOUT 300 SOURCES ${here}/test_batches.c
    LINK seqsync_test_support)
add_dependencies(test_batches batch_worker seqsyncd seqctl)
