seqsync_program(bench_links
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/bench_links.c
    LINK seqsync_test_support PkgConfig::JANSSON m)
# They are run, not linked.
add_dependencies(bench_links seqsyncd seqctl link_worker)
