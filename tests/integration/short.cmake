set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(short_worker SOURCES ${here}/short_worker.c LINK seqsync)
seqsync_test(test_short LABEL integration slow SANITIZED_CASES "a_*_is_*" TIMEOUT 600 SOURCES ${here}/test_short.c LINK seqsync_test_support)
add_dependencies(test_short short_worker seqsyncd seqctl)
