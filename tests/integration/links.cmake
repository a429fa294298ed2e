set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(link_worker SOURCES ${here}/link_worker.c LINK seqsync)
seqsync_test(test_links LABEL integration slow no-asan thorough TIMEOUT 300 SOURCES ${here}/test_links.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_links link_worker seqsyncd seqctl)
set_tests_properties(test_links PROPERTIES SKIP_RETURN_CODE 77)
