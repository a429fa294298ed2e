# The short version; tests/README.md has the full command.
add_test(NAME test_chaos COMMAND ${CMAKE_CURRENT_LIST_DIR}/chaos --build ${CMAKE_BINARY_DIR}
    --faults 11 --steps 40 --rounds 1
    --kinds worker-killed worker-preempted daemon-killed worker-replaced coordinator-restarted partition
            member-change short-outage coordinator-cut-off)
set_tests_properties(test_chaos PROPERTIES LABELS "fault;slow;thorough;no-asan" TIMEOUT 600 COST 900 SKIP_RETURN_CODE 77)

add_test(NAME test_chaos_checks COMMAND python3 -B -m doctest ${CMAKE_CURRENT_LIST_DIR}/chaos_checks.py)
set_tests_properties(test_chaos_checks PROPERTIES LABELS "fault;no-asan" TIMEOUT 60)
