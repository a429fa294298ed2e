set(generated)
foreach(plane worker peer admin)
    add_custom_command(
        OUTPUT ${CMAKE_CURRENT_BINARY_DIR}/${plane}.pb-c.c ${CMAKE_CURRENT_BINARY_DIR}/${plane}.pb-c.h
        COMMAND ${PROTOC_C} --c_out=${CMAKE_CURRENT_BINARY_DIR} -I ${CMAKE_CURRENT_SOURCE_DIR} ${plane}.proto
        DEPENDS ${plane}.proto
        WORKING_DIRECTORY ${CMAKE_CURRENT_SOURCE_DIR}
        VERBATIM)
    list(APPEND generated ${CMAKE_CURRENT_BINARY_DIR}/${plane}.pb-c.c)
endforeach()
file(GLOB sources CONFIGURE_DEPENDS *.c)
# A library of its own, for programs that read users' files and do not speak the protocol.
list(REMOVE_ITEM sources ${CMAKE_CURRENT_SOURCE_DIR}/text_file.c)
seqsync_static(seqsync_text_file SOURCES text_file.c)
# Likewise, since it defines recv() for the program that links it.
seqsync_static(seqsync_frame_limit SOURCES zmq/frame_limit.c LINK PkgConfig::ZMQ)
# Generated code is not held to our warnings.
set_source_files_properties(${generated} PROPERTIES COMPILE_OPTIONS "-w")
seqsync_static(seqsync_proto SOURCES ${sources} ${generated} LINK PkgConfig::PROTOBUF_C PkgConfig::XXHASH)
target_include_directories(seqsync_proto PUBLIC ${CMAKE_BINARY_DIR})
# For those who compile the same sources in another way.
add_custom_target(seqsync_proto_generated DEPENDS ${generated})
add_dependencies(seqsync_proto seqsync_proto_generated)
