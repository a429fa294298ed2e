seqsync_program(bench_allocation
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/bench_allocation.c
    LINK seqsync seqsync_test_support)
# It is run, not linked.
add_dependencies(bench_allocation seqsyncd seqctl)
