file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_net SOURCES ${sources}
    LINK seqsync_frame_limit seqsync_runtime seqsync_math seqsync_proto PkgConfig::ZMQ PkgConfig::CRYPTO)
