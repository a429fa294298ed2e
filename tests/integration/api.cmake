set(here ${CMAKE_CURRENT_LIST_DIR}/api)
seqsync_program(api_worker
    SOURCES ${here}/api_worker.c ${here}/api_loaders.c ${here}/api_memory.c ${here}/api_options.c
    ${here}/api_reference.c ${here}/api_reuse.c ${here}/api_rounds.c
    LINK seqsync seqsync_attention m)
seqsync_test(test_api LABEL integration thorough TIMEOUT 600
    SAMPLE_CASES "options_*_three_ranks" "samples_of_*"
    SANITIZED_CASES "*_three_ranks*" "*_fail_the_job" "a_timeout_*" "a_layer_is_used_*"
    SOURCES ${here}/test_api.c ${here}/api_jobs.c
    LINK seqsync_test_support)
add_dependencies(test_api api_worker seqsyncd seqctl)
