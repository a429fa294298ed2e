seqsync_test(test_peer_wire LABEL fault slow thorough full-size TIMEOUT 300
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_peer_wire.c ${PROJECT_SOURCE_DIR}/tests/unit/net/test_peer_port_fixture.c
    LINK seqsync_net seqsync_test_support)
seqsync_test(test_peer_jobs LABEL fault slow thorough TIMEOUT 600 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_peer_jobs.c
    LINK seqsync_test_support)
add_dependencies(test_peer_jobs scenario_worker group_worker seqsyncd seqctl)
