set_property(DIRECTORY PROPERTY LABELS valgrind)

seqsync_static(test_frame_fixture SOURCES test_frame_fixture.c LINK seqsync_proto cmocka)
foreach(test batch arena bulk_header status view)
    seqsync_test(test_${test} LABEL unit SOURCES test_${test}.c LINK seqsync_proto)
endforeach()
foreach(test frame_scan frame_worker frame_peer frame_admin frame_report)
    seqsync_test(test_${test} LABEL unit SOURCES test_${test}.c LINK test_frame_fixture)
endforeach()
seqsync_test(test_text_file LABEL unit SOURCES test_text_file.c LINK seqsync_text_file)
# The planner's own parts are decoded, too, and then broken field by field.
seqsync_test(test_part LABEL unit SOURCES test_part.c LINK seqsync_proto test_plan_fixture)
# It asserts on resident memory, to which valgrind adds its own.
set_property(TEST test_frame_scan APPEND PROPERTY LABELS no-valgrind)
