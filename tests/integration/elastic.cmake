seqsync_program(elastic_worker SOURCES ${CMAKE_CURRENT_LIST_DIR}/elastic_worker.c LINK seqsync)
seqsync_test(test_elastic LABEL integration slow thorough TIMEOUT 300
    SAMPLE_CASES "a_job_shrinks_*"
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_elastic.c LINK seqsync_test_support)
add_dependencies(test_elastic elastic_worker seqsyncd seqctl)
