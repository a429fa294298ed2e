file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_core SOURCES ${sources} LINK seqsync_base)
