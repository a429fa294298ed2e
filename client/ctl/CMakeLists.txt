# seqctl. Everything but main is a library, so that its tests link it.
file(GLOB_RECURSE sources CONFIGURE_DEPENDS *.c)
list(REMOVE_ITEM sources ${CMAKE_CURRENT_SOURCE_DIR}/main.c)
list(APPEND sources ${CMAKE_SOURCE_DIR}/client/lib/environment.c) # launchers, as the library sees them
seqsync_static(seqsync_ctl SOURCES ${sources}
    LINK seqsync_proto seqsync_text_file seqsync_plan seqsync_frame_limit PkgConfig::ZMQ PkgConfig::JANSSON
         PkgConfig::PNG Threads::Threads m)
seqsync_program(seqctl SOURCES main.c LINK seqsync_ctl)
install(TARGETS seqctl RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})

# Completion scripts follow from the command table.
set(completions)
foreach(shell bash zsh fish)
    add_custom_command(
        OUTPUT ${CMAKE_CURRENT_BINARY_DIR}/seqctl.${shell}
        COMMAND seqctl completion ${shell} > ${CMAKE_CURRENT_BINARY_DIR}/seqctl.${shell}
        DEPENDS seqctl
        VERBATIM)
    list(APPEND completions ${CMAKE_CURRENT_BINARY_DIR}/seqctl.${shell})
endforeach()
add_custom_target(seqctl_completion ALL DEPENDS ${completions})
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/seqctl.bash
    DESTINATION ${CMAKE_INSTALL_DATADIR}/bash-completion/completions RENAME seqctl)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/seqctl.zsh
    DESTINATION ${CMAKE_INSTALL_DATADIR}/zsh/vendor-completions RENAME _seqctl)
install(FILES ${CMAKE_CURRENT_BINARY_DIR}/seqctl.fish
    DESTINATION ${CMAKE_INSTALL_DATADIR}/fish/vendor_completions.d)
