foreach(folder base plan core math cluster host runtime net job driver)
    add_subdirectory(${folder})
endforeach()

seqsync_static(seqsync_setup SOURCES setup_check.c setup_cluster.c LINK seqsync_driver PkgConfig::CRYPTO)
seqsync_program(seqsyncd SOURCES main.c LINK seqsync_setup)
install(TARGETS seqsyncd RUNTIME DESTINATION ${CMAKE_INSTALL_SBINDIR})
