set(sources checksum.c codec.c copy.c half.c kernel.c kernel_portable.c reduce.c
    reduce_generic.c)
# One file for each set of instructions; which one runs is decided when the program does.
if(CMAKE_SYSTEM_PROCESSOR MATCHES "^(x86_64|AMD64|amd64)$")
    set(avx2 -mavx2 -mfma -mf16c)
    list(APPEND sources kernel_avx2.c kernel_avx512.c)
    set_source_files_properties(kernel_avx2.c PROPERTIES COMPILE_OPTIONS "${avx2}")
    set_source_files_properties(kernel_avx512.c PROPERTIES COMPILE_OPTIONS
        "${avx2};-mavx512f;-mavx512vl;-mavx512dq;-mavx512bw")
endif()
seqsync_static(seqsync_math SOURCES ${sources} LINK seqsync_base PkgConfig::XXHASH)
