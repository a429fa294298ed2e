set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_compares(${here}/bucket_worker.c)
seqsync_program(bucket_worker SOURCES ${here}/bucket_worker.c LINK seqsync m)
seqsync_test(test_buckets LABEL integration slow thorough TIMEOUT 600
    SAMPLE_CASES "*_exact_on_one_node" "a_skipped_*"
    SANITIZED_CASES "every_type_*" "a_skipped_*" "*_to_the_next_session" "*_callers_fault_*"
    SOURCES ${here}/test_buckets.c LINK seqsync_test_support)
add_dependencies(test_buckets bucket_worker seqsyncd seqctl)
