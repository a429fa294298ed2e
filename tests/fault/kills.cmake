seqsync_program(killed_worker SOURCES ${CMAKE_CURRENT_LIST_DIR}/killed_worker.c LINK seqsync)
seqsync_test(test_kills LABEL fault slow thorough full-size TIMEOUT 600 SOURCES ${CMAKE_CURRENT_LIST_DIR}/test_kills.c
    LINK seqsync_test_support)
add_library(heap_report MODULE ${CMAKE_CURRENT_LIST_DIR}/heap_report.c)
target_link_libraries(heap_report PRIVATE seqsync_flags Threads::Threads)
target_compile_definitions(test_kills PRIVATE HEAP_REPORT="$<TARGET_FILE:heap_report>")
add_dependencies(test_kills heap_report killed_worker seqsyncd seqctl)
