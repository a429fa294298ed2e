# What a debug build prints about errors; built so whatever this build is.
seqsync_test(test_err LABEL unit SOURCES test_err.c ${PROJECT_SOURCE_DIR}/daemon/base/err.c)
target_compile_definitions(test_err PRIVATE SEQSYNC_TRACE_ERRORS)
seqsync_test(test_busy LABEL unit SOURCES test_busy.c LINK seqsync_base)
