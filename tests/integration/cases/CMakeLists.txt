seqsync_program(case_worker
    SOURCES case_worker.c case_sum.c case_layout.c case_attend.c
    case_heads.c case_places.c case_change.c
    LINK seqsync seqsync_attention m)
seqsync_static(test_cases_fixture
    SOURCES test_cases_fixture.c
    LINK seqsync_test_support PkgConfig::JANSSON cmocka m)
foreach(name loss attention heads layout loan)
    seqsync_test(test_cases_${name} LABEL integration TIMEOUT 300
        SOURCES test_cases_${name}.c
        LINK test_cases_fixture seqsync)
    add_dependencies(test_cases_${name} case_worker seqsyncd seqctl)
endforeach()
set_property(TEST test_cases_heads test_cases_layout test_cases_loan APPEND PROPERTY LABELS thorough)
