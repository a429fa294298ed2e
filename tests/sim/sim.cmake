# Engines in simulated time. Each file of this folder is a program.
file(GLOB sim_tests CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/test_sim_*.c)
foreach(source ${sim_tests})
    get_filename_component(name ${source} NAME_WE)
    seqsync_test(${name} LABEL sim TIMEOUT 300 SOURCES ${source}
        LINK engine_memory seqsync_test_support seqsync_cluster seqsync_core seqsync_plan m)
endforeach()
# What a job does for collectives, without its lanes and its sockets.
target_link_libraries(test_sim_groups PRIVATE seqsync_job)
target_link_options(test_sim_groups PRIVATE -Wl,--wrap=lanes_run_sum,--wrap=lanes_submit_sum,--wrap=job_send_bytes
    -Wl,--wrap=bulk_expect,--wrap=bulk_expect_at_most,--wrap=bulk_expect_message,--wrap=bulk_forget)
set_tests_properties(test_sim_groups test_sim_swarm test_sim_teams
    PROPERTIES LABELS "sim;slow;thorough;full-size" TIMEOUT 600 COST 600)
# They create thousands of engines, whose large allocations AddressSanitizer makes slow.
set_property(TEST test_sim_processors test_sim_speeds test_sim_teams test_sim_uses APPEND PROPERTY LABELS no-asan)
set_property(TEST test_sim_processors test_sim_speeds test_sim_uses APPEND PROPERTY LABELS thorough)
