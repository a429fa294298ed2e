seqsync_program(bench_layers
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/bench_layers.c ${PROJECT_SOURCE_DIR}/tests/integration/api/api_jobs.c
    LINK seqsync seqsync_test_support)
# They are run, not linked.
add_dependencies(bench_layers api_worker seqsyncd seqctl)
