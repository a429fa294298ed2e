seqsync_test(test_resume LABEL fault thorough TIMEOUT 300 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_resume.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_resume seqsync-trainer seqsyncd seqctl)
