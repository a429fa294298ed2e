set_property(DIRECTORY PROPERTY LABELS tsan)

seqsync_test(test_segment LABEL unit SOURCES test_segment.c LINK seqsync_runtime)
seqsync_test(test_lanes LABEL unit SOURCES test_lanes.c LINK seqsync_runtime)
seqsync_test(test_watchdog LABEL unit SOURCES test_watchdog.c LINK seqsync_runtime)
