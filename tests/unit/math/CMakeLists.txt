seqsync_test(test_reduce LABEL unit tsan SOURCES test_reduce.c LINK seqsync_math m)
seqsync_test(test_reduce_types LABEL unit SOURCES test_reduce_types.c LINK seqsync_math m)
seqsync_test(test_half LABEL unit SOURCES test_half.c LINK seqsync_math m)
seqsync_test(test_codec LABEL unit SOURCES test_codec.c LINK seqsync_math m)
seqsync_test(test_checksum LABEL unit SOURCES test_checksum.c LINK seqsync_math)
seqsync_test(test_copy LABEL unit SOURCES test_copy.c LINK seqsync_math)
# Once more with each set of kernels; one that the processor lacks falls back to a narrower one.
foreach(kernels portable avx2)
    foreach(test test_reduce test_reduce_types test_half test_codec test_checksum)
        add_test(NAME ${test}_${kernels} COMMAND ${test})
        set_tests_properties(${test}_${kernels} PROPERTIES
            LABELS unit TIMEOUT 300 ENVIRONMENT SEQSYNC_KERNELS=${kernels})
    endforeach()
endforeach()
