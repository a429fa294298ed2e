foreach(folder support unit sim integration fault compat fuzz)
    add_subdirectory(${folder})
endforeach()
# Instrumented benchmarks would measure nothing.
if(NOT SEQSYNC_SANITIZE)
    add_subdirectory(bench)
endif()
