file(GLOB sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_cluster SOURCES ${sources} LINK seqsync_core)

file(GLOB sources CONFIGURE_DEPENDS etcd/*.c)
seqsync_static(seqsync_etcd SOURCES ${sources}
    LINK seqsync_runtime PkgConfig::JANSSON resolv ${CMAKE_DL_LIBS})
target_include_directories(seqsync_etcd SYSTEM PRIVATE ${CURL_INCLUDE_DIRS})
