set(here ${CMAKE_CURRENT_LIST_DIR})
seqsync_compares(${here}/group_worker.c)
seqsync_program(group_worker SOURCES ${here}/group_worker.c LINK seqsync)
seqsync_test(test_groups LABEL integration slow thorough TIMEOUT 900
    SAMPLE_CASES "all_kinds_*"
    SANITIZED_CASES "*_named*" "all_kinds_*" "a_group_*" "wrong_arguments_*"
    SOURCES ${here}/test_groups.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_groups group_worker seqsyncd seqctl)
seqsync_program(transfer_worker SOURCES ${here}/transfer_worker.c LINK seqsync)
seqsync_test(test_transfers LABEL integration thorough SOURCES ${here}/test_transfers.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_transfers transfer_worker seqsyncd seqctl)
seqsync_program(coded_worker SOURCES ${here}/coded_worker.c LINK seqsync m)
seqsync_test(test_coded_sums LABEL integration SOURCES ${here}/test_coded_sums.c
    LINK seqsync_test_support PkgConfig::JANSSON)
add_dependencies(test_coded_sums coded_worker seqsyncd seqctl)
