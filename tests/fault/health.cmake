seqsync_test(test_health LABEL fault slow thorough TIMEOUT 300
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_health.c LINK seqsync_test_support)
add_dependencies(test_health scenario_worker pause_worker seqsyncd seqctl)
