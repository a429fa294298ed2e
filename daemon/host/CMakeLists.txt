file(GLOB sources CONFIGURE_DEPENDS *.c)
seqsync_static(seqsync_host SOURCES ${sources} LINK seqsync_base seqsync_text_file PkgConfig::UV)

# The default configuration file is the one that the systemd unit names.
target_compile_definitions(seqsync_host PRIVATE "CONFIG_DIRECTORY=\"${CMAKE_INSTALL_FULL_SYSCONFDIR}/seqsync\"")
