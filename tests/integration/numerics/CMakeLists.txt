seqsync_compares(numerics_check.c numerics_reference.c numerics_batch.c)
seqsync_program(numerics_worker
    SOURCES numerics_worker.c numerics_check.c numerics_step.c numerics_reference.c
        numerics_batch.c
    LINK seqsync seqsync_attention m)
seqsync_static(test_numerics_jobs SOURCES numerics_jobs.c LINK seqsync_test_support cmocka)
foreach(name numerics numerics_table numerics_lengths)
    seqsync_test(test_${name} LABEL integration TIMEOUT 900 SOURCES test_${name}.c
        LINK test_numerics_jobs seqsync_test_support)
    add_dependencies(test_${name} numerics_worker seqsyncd seqctl)
endforeach()
# Minutes under a sanitizer; there test_scenarios and test_hosts run the same worker.
set_tests_properties(test_numerics test_numerics_table test_numerics_lengths
    PROPERTIES LABELS "integration;slow;thorough;no-asan")
set_property(TEST test_numerics_table test_numerics_lengths APPEND PROPERTY LABELS full-size)
