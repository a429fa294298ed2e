set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_test(test_seqctl_bench LABEL integration thorough TIMEOUT 300
    SOURCES ${here}/test_seqctl_bench.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_seqctl_bench scenario_worker seqsyncd seqctl seqsync-bench-worker)
