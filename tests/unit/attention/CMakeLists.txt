seqsync_compares(test_attention_reference.c)
seqsync_static(test_attention_fixture
    SOURCES test_attention_fixture.c test_attention_reference.c
    LINK seqsync_attention cmocka m)
seqsync_test(test_attention LABEL unit
    SOURCES test_attention.c
    LINK test_attention_fixture)
seqsync_test(test_attention_cases LABEL unit
    SOURCES test_attention_cases.c
    LINK test_attention_fixture)
seqsync_test(test_attention_nan LABEL unit
    SOURCES test_attention_nan.c
    LINK test_attention_fixture)
seqsync_test(test_attention_threads LABEL unit tsan
    SOURCES test_attention_threads.c
    LINK test_attention_fixture PkgConfig::OPENBLAS Threads::Threads)
set_tests_properties(test_attention_threads PROPERTIES
    ENVIRONMENT "OMP_NUM_THREADS=2;OPENBLAS_NUM_THREADS=2")
seqsync_test(test_attention_layer LABEL unit valgrind
    SOURCES test_attention_layer.c
    LINK test_attention_fixture test_lib_fixture)
# Of the library's insides, so with its objects instead of the library.
seqsync_test(test_attention_band LABEL unit
    SOURCES test_attention_band.c
    LINK seqsync_attention_objects)
file(GLOB kernel_sources CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/client/attention/kernels*.c)
seqsync_test(test_attention_kernels LABEL unit
    SOURCES test_attention_kernels.c ${kernel_sources}
    LINK PkgConfig::OPENBLAS m Threads::Threads)

# The whole again with each set of kernels; one that the processor lacks falls back to a narrower
# one.
foreach(kernels portable avx2)
    foreach(program test_attention test_attention_cases test_attention_nan)
        add_test(NAME ${program}_${kernels} COMMAND ${program})
        set_tests_properties(${program}_${kernels} PROPERTIES
            LABELS unit TIMEOUT 300 ENVIRONMENT SEQSYNC_KERNELS=${kernels})
    endforeach()
endforeach()
