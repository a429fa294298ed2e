file(GLOB sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_driver SOURCES ${sources} LINK seqsync_job seqsync_cluster seqsync_etcd)
