# Programs of 0.10 or later, and the files of every release, keep working. These tests load the libraries
# into programs that they compile themselves, which does not work with instrumented libraries.
if(SEQSYNC_SANITIZE)
    message(STATUS "Tests with the label compat are not part of sanitizer builds")
    return()
endif()

# Both libraries as a future release would have them: with a field appended to each sized struct.
set(grown ${CMAKE_CURRENT_BINARY_DIR}/grown)
file(GLOB headers CONFIGURE_DEPENDS ${PROJECT_SOURCE_DIR}/include/seqsync/*.h)
list(TRANSFORM headers REPLACE "^.*/" "${grown}/seqsync/" OUTPUT_VARIABLE grown_headers)
add_custom_command(OUTPUT ${grown_headers}
    COMMAND ${CMAKE_COMMAND} -E copy ${headers} ${grown}/seqsync
    COMMAND sed -i -f ${CMAKE_CURRENT_SOURCE_DIR}/grow.sed ${grown_headers}
    DEPENDS ${headers} grow.sed
    VERBATIM)
add_custom_target(grown_headers DEPENDS ${grown_headers})

# grown_library(original extra.c ...): original_grown, a replacement for the library at run time.
function(grown_library original)
    foreach(property SOURCE_DIR SOURCES LINK_LIBRARIES LINK_OPTIONS)
        get_target_property(${property} ${original} ${property})
    endforeach()
    list(FILTER SOURCES EXCLUDE REGEX TARGET_OBJECTS)
    list(TRANSFORM SOURCES PREPEND ${SOURCE_DIR}/ REGEX "^[^/]")
    list(TRANSFORM LINK_LIBRARIES REPLACE "^seqsync$" seqsync_grown)
    add_library(${original}_grown SHARED ${SOURCES} ${ARGN})
    add_dependencies(${original}_grown grown_headers)
    target_include_directories(${original}_grown BEFORE PRIVATE ${grown} ${PROJECT_SOURCE_DIR})
    target_compile_options(${original}_grown PRIVATE -O0 -fvisibility=default)
    target_link_libraries(${original}_grown PRIVATE ${LINK_LIBRARIES})
    target_link_options(${original}_grown PRIVATE ${LINK_OPTIONS})
    string(REPLACE _ - name ${original})
    set_target_properties(${original}_grown PROPERTIES OUTPUT_NAME ${name} SOVERSION 0
        LIBRARY_OUTPUT_DIRECTORY ${grown} EXPORT_COMPILE_COMMANDS OFF)
endfunction()

grown_library(seqsync ${PROJECT_SOURCE_DIR}/proto/batch.c ${PROJECT_SOURCE_DIR}/proto/batch_check.c
    ${PROJECT_SOURCE_DIR}/proto/schema.c)
get_target_property(sources seqsync_attention_objects SOURCES)
list(TRANSFORM sources PREPEND ${PROJECT_SOURCE_DIR}/client/attention/ REGEX "^[^/]")
grown_library(seqsync_attention ${sources})

seqsync_test(compat_sized LABEL compat TIMEOUT 30 SOURCES test_sized.c)
add_dependencies(compat_sized grown_headers)
target_include_directories(compat_sized BEFORE PRIVATE ${grown})

# The released worker's source still compiles against the current headers.
add_library(compat_worker_source OBJECT worker.c)
target_link_libraries(compat_worker_source PRIVATE seqsync seqsync_flags)

add_library(other_kernel MODULE other_kernel.c)
target_link_libraries(other_kernel PRIVATE seqsync_flags)
target_compile_options(other_kernel PRIVATE -fvisibility=default)
set_target_properties(other_kernel PROPERTIES LIBRARY_OUTPUT_DIRECTORY ${CMAKE_CURRENT_BINARY_DIR})

set(library ${PROJECT_SOURCE_DIR}/include $<TARGET_FILE:seqsync> $<TARGET_FILE:seqsync_attention>)
add_test(NAME compat_abi COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/abi.py check ${library})
add_test(NAME compat_abi_detects COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/abi.py self-test ${library})
set(tests compat_abi compat_abi_detects)
foreach(name worker checkpoint config library kernel)
    add_test(NAME compat_${name} COMMAND ${CMAKE_CURRENT_SOURCE_DIR}/run.sh ${name} ${CMAKE_BINARY_DIR})
    list(APPEND tests compat_${name})
endforeach()
set_tests_properties(${tests} PROPERTIES LABELS compat TIMEOUT 120 COST 180)
set_property(TEST compat_abi_detects compat_worker compat_library compat_kernel APPEND PROPERTY LABELS thorough)
