# The n-th allocation fails: the linker leads every allocation of the daemon's code to test_oom.c.
seqsync_test(test_oom_engine LABEL unit thorough SOURCES test_oom_engine.c test_oom.c LINK seqsync_core)
seqsync_test(test_oom_job LABEL unit slow thorough SOURCES test_oom_job.c test_oom.c
    ${PROJECT_SOURCE_DIR}/tests/unit/job/test_job_fixture.c LINK seqsync_job)
foreach(name engine job)
    foreach(function malloc calloc realloc posix_memalign free memfd_create)
        target_link_options(test_oom_${name} PRIVATE -Wl,--wrap=${function})
    endforeach()
endforeach()
