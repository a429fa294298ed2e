set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(parameter_worker SOURCES ${here}/parameter_worker.c LINK seqsync)
seqsync_test(test_parameters LABEL integration slow thorough TIMEOUT 300
    SAMPLE_CASES "*_between_steps_only"
    SOURCES ${here}/test_parameters.c
    LINK seqsync_test_support)
add_dependencies(test_parameters parameter_worker seqsyncd seqctl)
