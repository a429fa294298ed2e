# A job without a daemon around it.
seqsync_test(test_job_collect LABEL unit SOURCES test_job_collect.c test_job_fixture.c LINK seqsync_job)
seqsync_test(test_job_memory LABEL unit SOURCES test_job_memory.c test_job_fixture.c LINK seqsync_job)
target_link_options(test_job_memory PRIVATE -Wl,--wrap=madvise -Wl,--wrap=munmap)
seqsync_test(test_job_plans LABEL unit SOURCES test_job_plans.c test_job_fixture.c LINK seqsync_job)
target_link_options(test_job_plans PRIVATE -Wl,--wrap=heads_price,--wrap=lanes_progress)
seqsync_test(test_job_slice LABEL unit SOURCES test_job_slice.c LINK seqsync_job)
seqsync_test(test_job_transfer LABEL unit SOURCES test_job_transfer.c test_job_fixture.c LINK seqsync_job)
target_link_options(test_job_transfer PRIVATE -Wl,--wrap=bulk_submit)
