file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_job SOURCES ${sources} LINK seqsync_net seqsync_core seqsync_plan)
