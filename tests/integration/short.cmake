set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(short_worker SOURCES ${here}/short_worker.c LINK seqsync)
seqsync_test(test_short LABEL integration slow thorough TIMEOUT 600
    SAMPLE_CASES "ranks_follow_*" "a_hundred_thousand_*"
    SANITIZED_CASES "*_is_named_*" "*_is_gone_*" "who_gave_up_*" "*_scribbles_*"
    SOURCES ${here}/test_short.c LINK seqsync_test_support)
add_dependencies(test_short short_worker seqsyncd seqctl)
