# Pure libraries stay pure.
find_program(NM nm REQUIRED)
foreach(folder core plan)
    add_test(NAME layering_${folder} COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/layering.sh ${NM}
        $<TARGET_FILE:seqsync_${folder}> $<TARGET_FILE:seqsync_base>)
    set_tests_properties(layering_${folder} PROPERTIES LABELS "unit;no-asan" TIMEOUT 30)
endforeach()

# Nobody includes what its folder may not.
add_test(NAME layering_includes COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/includes.sh ${PROJECT_SOURCE_DIR})
set_tests_properties(layering_includes PROPERTIES LABELS "unit;no-asan" TIMEOUT 30)

# The sum at the end of deploy/test is true, and its failures can be repeated.
add_test(NAME test_deploy_test
    COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/test_deploy_test.sh ${CMAKE_SOURCE_DIR})
set_tests_properties(test_deploy_test PROPERTIES LABELS "unit;no-asan" TIMEOUT 180)

seqsync_test(test_exit_status LABEL unit SOURCES test_exit_status.c
    LINK seqsync_trainer)
