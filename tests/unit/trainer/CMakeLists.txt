seqsync_compares(test_trainer_reference.c)
seqsync_static(test_trainer_fixture
    SOURCES test_trainer_fixture.c test_trainer_link.c test_trainer_reference.c
    LINK seqsync_trainer cmocka Threads::Threads)
foreach(test checkpoint flow gradient input kernels optimizer output ranks)
    seqsync_test(test_trainer_${test} LABEL unit TIMEOUT 300
        SOURCES test_trainer_${test}.c
        LINK test_trainer_fixture)
endforeach()
seqsync_test(test_trainer_blas LABEL unit
    SOURCES test_trainer_blas.c ${PROJECT_SOURCE_DIR}/client/trainer/kernels/blas.c
    LINK PkgConfig::OPENBLAS)
set_property(TEST test_trainer_flow test_trainer_gradient test_trainer_input test_trainer_ranks
    APPEND PROPERTY LABELS thorough)
# Under a sanitizer, test_training runs the forward and backward passes.
set_property(TEST test_trainer_gradient APPEND PROPERTY LABELS no-asan)
