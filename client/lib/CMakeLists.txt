file(GLOB sources CONFIGURE_DEPENDS *.c intranode/*.c)
# status.c is a source here and not taken from the archive, since what it defines is to be exported.
add_library(seqsync SHARED ${sources} ${CMAKE_SOURCE_DIR}/proto/status.c)
target_include_directories(seqsync PUBLIC $<BUILD_INTERFACE:${CMAKE_SOURCE_DIR}/include>
    PRIVATE ${CMAKE_SOURCE_DIR})
# The wire code is linked in whole and kept to ourselves; what a worker loads because of us is protobuf-c alone.
target_link_libraries(seqsync PRIVATE seqsync_flags seqsync_proto seqsync_text_file PkgConfig::XXHASH)
# The map exports what the headers declare; everything else stays hidden.
target_compile_options(seqsync PRIVATE -fvisibility=default)
target_link_options(seqsync PRIVATE -Wl,--version-script=${CMAKE_CURRENT_SOURCE_DIR}/libseqsync.map
    -Wl,--exclude-libs,ALL -Wl,--as-needed)
set_target_properties(seqsync PROPERTIES VERSION ${PROJECT_VERSION} SOVERSION 0
    LINK_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/libseqsync.map)

add_subdirectory(example)
