seqsync_test(test_etcd LABEL integration slow thorough TIMEOUT 240
    SANITIZED_CASES "*_takes_over_*" "*_while_etcd_is_down"
    SOURCES ${CMAKE_CURRENT_LIST_DIR}/etcd/test_etcd.c LINK seqsync_test_support resolv)
target_compile_definitions(test_etcd PRIVATE "SOURCE_FOLDER=\"${CMAKE_SOURCE_DIR}\"")
add_dependencies(test_etcd elastic_worker seqsyncd seqctl)
