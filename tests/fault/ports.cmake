seqsync_test(test_ports LABEL fault slow thorough TIMEOUT 120 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_ports.c
    LINK seqsync_test_support PkgConfig::ZMQ)
add_dependencies(test_ports scenario_worker seqsyncd seqctl)
