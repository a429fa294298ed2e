# libseqsync-attention. The objects are built once; the tests of the kernels link them directly,
# everybody else the shared library, which shows only include/seqsync/attention.h. What computes a
# layer of a step is in the library alone, since it uses libseqsync.
add_library(seqsync_attention_objects OBJECT
    attention.c band.c block.c forward.c backward.c places.c pool.c tile.c
    kernels.c kernels_check.c kernels_portable.c kernels_avx2.c kernels_avx512.c kernels_avx512_bf16.c)
# Instrumented, the vector kernels are too slow for tests of whole jobs. The unit tests
# link an instrumented copy.
seqsync_compares(kernels_avx2.c kernels_avx512.c kernels_avx512_bf16.c)
target_include_directories(seqsync_attention_objects
    PUBLIC ${CMAKE_SOURCE_DIR}/include ${CMAKE_SOURCE_DIR})
target_link_libraries(seqsync_attention_objects
    PUBLIC PkgConfig::OPENBLAS m Threads::Threads
    PRIVATE seqsync_flags)

file(GLOB layer_sources CONFIGURE_DEPENDS layer*.c)
add_library(seqsync_attention SHARED ${layer_sources} guests.c heads.c $<TARGET_OBJECTS:seqsync_attention_objects>)
target_include_directories(seqsync_attention PUBLIC $<BUILD_INTERFACE:${CMAKE_SOURCE_DIR}/include>
    PRIVATE ${CMAKE_SOURCE_DIR})
# A program calls both libraries, and what the linker sees of ours does not give it the other's functions.
target_link_libraries(seqsync_attention PUBLIC seqsync
    PRIVATE PkgConfig::OPENBLAS m Threads::Threads seqsync_flags)
# nodelete: the threads of the pool outlive a dlclose().
target_link_options(seqsync_attention PRIVATE -Wl,-z,nodelete
    -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/libseqsync-attention.map -Wl,--as-needed)
set_target_properties(seqsync_attention PROPERTIES
    OUTPUT_NAME seqsync-attention
    VERSION ${PROJECT_VERSION}
    SOVERSION 0
    INSTALL_RPATH $ORIGIN
    LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/libseqsync-attention.map)
