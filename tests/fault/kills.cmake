seqsync_program(killed_worker SOURCES ${CMAKE_CURRENT_LIST_DIR}/killed_worker.c LINK seqsync)
seqsync_test(test_kills LABEL fault slow TIMEOUT 600 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_kills.c
    LINK seqsync_test_support)
add_dependencies(test_kills killed_worker seqsyncd seqctl)
