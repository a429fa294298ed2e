set_property(DIRECTORY PROPERTY LABELS tsan)

seqsync_test(test_convert LABEL unit SOURCES test_convert.c LINK seqsync_driver)
seqsync_test(test_driver LABEL unit SOURCES test_driver.c ../net/test_worker_port_fixture.c LINK seqsync_driver)
target_link_options(test_driver PRIVATE -Wl,--wrap=madvise,--wrap=engine_jobs,--wrap=getaddrinfo,--wrap=malloc,--wrap=calloc)
