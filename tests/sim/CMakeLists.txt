add_library(engine_memory OBJECT engine_memory.c)
target_link_libraries(engine_memory PRIVATE seqsync_core seqsync_flags)
if(SEQSYNC_SANITIZE)
    target_link_options(engine_memory INTERFACE -Wl,--wrap=outbox_init,--wrap=outbox_deinit)
endif()

# Each area keeps its own list, so that one stands beside the others of its area.
file(GLOB areas CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cmake)
foreach(area ${areas})
    include(${area})
endforeach()
