seqsync_test(test_training LABEL integration slow SANITIZED_CASES "a*" TIMEOUT 300 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_training.c
    LINK seqsync_test_support PkgConfig::JANSSON PkgConfig::PNG m)
add_dependencies(test_training seqsync-trainer seqsyncd seqctl)
