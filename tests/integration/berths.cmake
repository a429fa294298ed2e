set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_program(berth_worker SOURCES ${here}/berth_worker.c LINK seqsync seqsync_attention)
seqsync_test(test_berths LABEL integration slow thorough TIMEOUT 300 SOURCES ${here}/test_berths.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_berths berth_worker seqsyncd seqctl)
