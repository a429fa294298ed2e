foreach(part files service)
    add_test(NAME test_setup_${part} COMMAND bash ${CMAKE_CURRENT_LIST_DIR}/test_setup.sh ${part} $<TARGET_FILE:seqsyncd>
        ${CMAKE_INSTALL_FULL_SYSCONFDIR})
    set_tests_properties(test_setup_${part} PROPERTIES LABELS integration TIMEOUT 120 SKIP_RETURN_CODE 77)
endforeach()
# LeakSanitizer may be unable to inspect a process that has changed its user.
set_property(TEST test_setup_service APPEND PROPERTY LABELS no-asan)

seqsync_test(test_listen LABEL integration TIMEOUT 120 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_listen.c
    LINK seqsync_test_support)
set_tests_properties(test_listen PROPERTIES SKIP_RETURN_CODE 77)
add_dependencies(test_listen scenario_worker seqsyncd seqctl)
