set_property(DIRECTORY PROPERTY LABELS valgrind)

# One program for each noun of the engine.
file(GLOB core_tests CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/test_core_*.c
    ${CMAKE_CURRENT_SOURCE_DIR}/test_engine_*.c)
foreach(source ${core_tests})
    get_filename_component(name ${source} NAME_WE)
    seqsync_test(${name} LABEL unit TIMEOUT 60 SOURCES ${source} LINK seqsync_core m)
endforeach()
target_link_libraries(test_engine_hostile PRIVATE engine_memory)
seqsync_test(test_quota LABEL unit SOURCES test_quota.c LINK seqsync_core)
seqsync_test(test_control_log LABEL unit SOURCES test_control_log.c LINK seqsync_cluster)
set_property(TEST test_engine_bounds PROPERTY TIMEOUT 300) # over 60 s on a busy machine
# Half a minute each under valgrind.
set_property(TEST test_core_teams test_engine_bounds APPEND PROPERTY LABELS no-valgrind)
