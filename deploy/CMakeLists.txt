# What an installation has beside programs and libraries: service, configuration, manual. With the prefix /usr everything
# is where systemd and man look for it, and the configuration is in /etc/seqsync.
configure_file(systemd/seqsyncd.service.in seqsyncd.service @ONLY)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/seqsyncd.service systemd/seqsync.slice DESTINATION lib/systemd/system)
install(FILES systemd/seqsync.sysusers DESTINATION lib/sysusers.d RENAME seqsync.conf)
configure_file(systemd/seqsync.tmpfiles.in seqsync.tmpfiles @ONLY)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/seqsync.tmpfiles DESTINATION lib/tmpfiles.d RENAME seqsync.conf)
install(FILES systemd/seqsync.sysctl DESTINATION lib/sysctl.d RENAME 50-seqsync.conf)
install(FILES prometheus/seqsync.rules.yml DESTINATION ${CMAKE_INSTALL_DATADIR}/seqsync)
install(FILES man/seqctl.1 DESTINATION ${CMAKE_INSTALL_MANDIR}/man1)
install(FILES man/libseqsync.3 DESTINATION ${CMAKE_INSTALL_MANDIR}/man3)
install(FILES man/seqsync.conf.5 DESTINATION ${CMAKE_INSTALL_MANDIR}/man5)
install(FILES man/seqsyncd.8 DESTINATION ${CMAKE_INSTALL_MANDIR}/man8)
# A configuration that is there is the administrator's. It goes where the daemon reads it (/etc/opt/NAME for the prefix
# /opt/NAME), unless cmake --install names another prefix. file(INSTALL) puts DESTDIR before it by itself.
install(CODE "
    set(folder \"\${CMAKE_INSTALL_PREFIX}/${CMAKE_INSTALL_SYSCONFDIR}/seqsync\")
    if(\"\${CMAKE_INSTALL_PREFIX}\" STREQUAL \"/usr\" OR
       \"\${CMAKE_INSTALL_PREFIX}\" STREQUAL \"${CMAKE_INSTALL_PREFIX}\")
        set(folder \"${CMAKE_INSTALL_FULL_SYSCONFDIR}/seqsync\")
    endif()
    if(NOT EXISTS \"\$ENV{DESTDIR}\${folder}/seqsync.conf\")
        file(INSTALL \"${CMAKE_CURRENT_SOURCE_DIR}/conf/seqsync.conf\" DESTINATION \"\${folder}\")
    endif()")
