seqsync_program(bench_attention
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/bench_attention.c ${PROJECT_SOURCE_DIR}/client/trainer/kernels/blas.c
    LINK seqsync_bench_compute seqsync_test_support PkgConfig::OPENBLAS m)
