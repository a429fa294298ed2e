# Tests find the programs that they start from their own path, ROOT/tests/KIND/PROGRAM.
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR})
add_subdirectory(oom)

# Each area keeps its own list, so that one stands beside the others of its area.
file(GLOB areas CONFIGURE_DEPENDS ${CMAKE_CURRENT_SOURCE_DIR}/*.cmake)
foreach(area ${areas})
    include(${area})
endforeach()
