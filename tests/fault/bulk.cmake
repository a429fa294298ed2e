seqsync_test(test_bulk_wire LABEL fault slow thorough full-size TIMEOUT 900 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_bulk_wire.c
    LINK seqsync_net seqsync_test_support)
