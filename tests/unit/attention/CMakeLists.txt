seqsync_compares(test_attention_reference.c)
seqsync_static(test_attention_fixture
    SOURCES test_attention_fixture.c test_attention_reference.c
    LINK seqsync_attention cmocka m)
# The library's own vector kernels are never instrumented. These objects take their place.
set(attention_objects seqsync_attention_objects)
if(SEQSYNC_SANITIZE)
    get_target_property(sources seqsync_attention_objects SOURCES)
    list(TRANSFORM sources PREPEND ${PROJECT_SOURCE_DIR}/client/attention/)
    add_library(instrumented_attention OBJECT ${sources})
    target_include_directories(instrumented_attention PUBLIC ${PROJECT_SOURCE_DIR}/include ${PROJECT_SOURCE_DIR})
    target_link_libraries(instrumented_attention PUBLIC PkgConfig::OPENBLAS m Threads::Threads PRIVATE seqsync_flags)
    set(attention_objects instrumented_attention)
endif()

seqsync_test(test_attention LABEL unit
    SOURCES test_attention.c
    LINK test_attention_fixture)
seqsync_test(test_attention_cases LABEL unit
    SOURCES test_attention_cases.c
    LINK test_attention_fixture ${attention_objects})
seqsync_test(test_attention_nan LABEL unit
    SOURCES test_attention_nan.c
    LINK test_attention_fixture ${attention_objects})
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
seqsync_test(test_attention_kernels LABEL unit
    SOURCES test_attention_kernels.c
    LINK ${attention_objects})
seqsync_test(test_attention_options LABEL unit
    SOURCES test_attention_options.c test_attention_operands.c test_attention_emulation.c
    LINK ${attention_objects})
# Its vectors are wider than the registers that it is compiled for, and it passes none to another file.
set_property(SOURCE test_attention_emulation.c APPEND PROPERTY COMPILE_OPTIONS -Wno-psabi)
target_link_options(test_attention_options PRIVATE -Wl,--wrap=cblas_sgemm)
seqsync_test(test_attention_pool LABEL unit tsan
    SOURCES test_attention_pool.c test_attention_operands.c
    LINK ${attention_objects})

# The whole again with each set of kernels; one that the processor lacks falls back to a narrower
# one.
foreach(kernels portable avx2)
    foreach(program test_attention test_attention_cases test_attention_nan)
        add_test(NAME ${program}_${kernels} COMMAND ${program})
        set_tests_properties(${program}_${kernels} PROPERTIES
            LABELS unit TIMEOUT 300 ENVIRONMENT SEQSYNC_KERNELS=${kernels})
    endforeach()
endforeach()
# Its vector kernels are not instrumented, so it would only repeat test_attention.
set_property(TEST test_attention_avx2 APPEND PROPERTY LABELS no-asan)
