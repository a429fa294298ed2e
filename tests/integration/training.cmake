seqsync_test(test_training LABEL integration slow thorough TIMEOUT 300
    SANITIZED_CASES "a*" "*_do_not_train_together" "*_cannot_be_*"
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_training.c
    LINK seqsync_test_support PkgConfig::JANSSON PkgConfig::PNG m)
add_dependencies(test_training seqsync-trainer seqsyncd seqctl)
