# Elastic jobs under faults. The program also links a copy of regroup.c in which every seat counts
# as recorded, and fails unless that copy splits a job.
set(regroup ${CMAKE_SOURCE_DIR}/daemon/core/engine/regroup.c)
set(unfenced ${CMAKE_CURRENT_BINARY_DIR}/regroup_unfenced.c)
set_property(DIRECTORY APPEND PROPERTY CMAKE_CONFIGURE_DEPENDS ${regroup})
file(READ ${regroup} text)
string(REPLACE "return record->generation == 0 ||" "return true ||" text "${text}")
file(WRITE ${unfenced}.new "${text}")
configure_file(${unfenced}.new ${unfenced} COPYONLY)
foreach(function decide announce after_commit is_pending explain)
    set_property(SOURCE ${unfenced} APPEND PROPERTY COMPILE_DEFINITIONS regroup_${function}=unfenced_${function})
endforeach()

file(GLOB sources CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/recovery/*.c)
seqsync_program(sim_recovery SOURCES ${sources} ${unfenced}
    LINK engine_memory seqsync_test_support seqsync_cluster seqsync_core)
target_link_options(sim_recovery PRIVATE -Wl,--wrap=regroup_decide)
if(SEQSYNC_SANITIZE)
    add_test(NAME sim_recovery COMMAND sim_recovery --seeds 20 --stride 211)
else()
    add_test(NAME sim_recovery COMMAND sim_recovery --seeds 200 --stride 23)
endif()
set_tests_properties(sim_recovery PROPERTIES LABELS "sim;thorough" TIMEOUT 300 COST 300)
