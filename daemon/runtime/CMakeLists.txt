file(GLOB sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_runtime SOURCES ${sources} LINK seqsync_host Threads::Threads)
