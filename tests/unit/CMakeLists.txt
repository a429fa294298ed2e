# Tests find the programs that they start from their own path, ROOT/tests/KIND/PROGRAM.
set(CMAKE_RUNTIME_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR})

# Each folder tests the source folder of the same name.
foreach(folder base host math proto plan core runtime net job driver lib attention ctl trainer support checks)
    add_subdirectory(${folder})
endforeach()
