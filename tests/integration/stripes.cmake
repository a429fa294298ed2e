seqsync_test(test_stripes LABEL integration thorough TIMEOUT 300 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_stripes.c
    LINK seqsync_test_support)
add_dependencies(test_stripes berth_worker seqsyncd seqctl)
