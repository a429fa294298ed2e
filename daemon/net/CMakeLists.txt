file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.c)
# A library of its own, since seqctl needs it too.
list(REMOVE_ITEM sources ${CMAKE_CURRENT_SOURCE_DIR}/zmq/frame_limit.c)
seqsync_static(seqsync_frame_limit SOURCES zmq/frame_limit.c LINK PkgConfig::ZMQ)
seqsync_static(seqsync_net SOURCES ${sources}
    LINK seqsync_frame_limit seqsync_runtime seqsync_math seqsync_proto PkgConfig::ZMQ PkgConfig::CRYPTO)
