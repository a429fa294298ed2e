seqsync_test(test_support_tmp LABEL unit SOURCES test_support_tmp.c LINK seqsync_test_support)
seqsync_test(test_support_proc LABEL unit SOURCES test_support_proc.c LINK seqsync_test_support)
seqsync_test(test_support_netns LABEL unit SOURCES test_support_netns.c LINK seqsync_test_support)
