# Options, warnings and the one-line helpers that every folder uses.
option(SEQSYNC_TESTS "Build tests, fuzz targets and benchmarks" ON)
option(SEQSYNC_WERROR "Treat warnings as errors (CI)" OFF)
set(SEQSYNC_SANITIZE "" CACHE STRING "Sanitizers for everything, e.g. address,undefined or thread")

set(CMAKE_C_STANDARD 23)
set(CMAKE_C_STANDARD_REQUIRED ON)
set(CMAKE_C_EXTENSIONS OFF)
set(CMAKE_C_VISIBILITY_PRESET hidden)
set(CMAKE_POSITION_INDEPENDENT_CODE ON)
set(CMAKE_EXPORT_COMPILE_COMMANDS ON)
if(NOT CMAKE_BUILD_TYPE)
    set(CMAKE_BUILD_TYPE Release)
endif()
# Assertions stay on in release: they state what we control, and a wrong sum is worse than a stop.
string(REPLACE "-DNDEBUG" "" CMAKE_C_FLAGS_RELEASE "${CMAKE_C_FLAGS_RELEASE}")

add_library(seqsync_flags INTERFACE)
target_compile_definitions(seqsync_flags INTERFACE _GNU_SOURCE)
target_compile_options(seqsync_flags INTERFACE
    -Wall -Wextra -Wshadow -Wconversion -Wstrict-prototypes -Wmissing-prototypes -Wformat=2
    -Wimplicit-fallthrough -Wvla -Wundef -fno-math-errno -ffp-contract=off)
if(SEQSYNC_WERROR)
    target_compile_options(seqsync_flags INTERFACE -Werror)
endif()
if(SEQSYNC_SANITIZE)
    target_compile_options(seqsync_flags INTERFACE -fsanitize=${SEQSYNC_SANITIZE} -fno-omit-frame-pointer
        -fno-sanitize-recover=all)
    target_link_options(seqsync_flags INTERFACE -fsanitize=${SEQSYNC_SANITIZE})
endif()

# seqsync_static(name SOURCES a.c ... LINK lib ...): one static library per folder, includes rooted at the top level.
function(seqsync_static name)
    cmake_parse_arguments(ARG "" "" "SOURCES;LINK" ${ARGN})
    add_library(${name} STATIC ${ARG_SOURCES})
    target_include_directories(${name} PUBLIC ${CMAKE_SOURCE_DIR}/include ${CMAKE_SOURCE_DIR})
    target_link_libraries(${name} PUBLIC ${ARG_LINK} PRIVATE seqsync_flags)
endfunction()

# seqsync_program(name SOURCES a.c ... LINK lib ...)
function(seqsync_program name)
    cmake_parse_arguments(ARG "" "" "SOURCES;LINK" ${ARGN})
    add_executable(${name} ${ARG_SOURCES})
    target_include_directories(${name} PRIVATE ${CMAKE_SOURCE_DIR}/include ${CMAKE_SOURCE_DIR})
    target_link_libraries(${name} PRIVATE ${ARG_LINK} seqsync_flags)
endfunction()

# seqsync_finds_libraries(name folder): what is installed in folder finds our libraries relative to itself, whatever the
# prefix is, and when the installed tree is moved.
function(seqsync_finds_libraries name folder)
    file(RELATIVE_PATH up "${folder}" "${CMAKE_INSTALL_FULL_LIBDIR}")
    set_target_properties(${name} PROPERTIES INSTALL_RPATH "$ORIGIN/${up}")
endfunction()

# seqsync_compares(a.c ...): sources of this folder that compute again, slowly, what others are to give. They are not under
# test: no sanitizer is to make them slower still.
function(seqsync_compares)
    if(SEQSYNC_SANITIZE)
        set_property(SOURCE ${ARGN} APPEND PROPERTY COMPILE_OPTIONS -O2 -fno-sanitize=all)
    endif()
endfunction()

# seqsync_test_cases(name program pattern ...): a test of those cases of a cmocka program that match.
function(seqsync_test_cases name program)
    # cmocka takes one pattern at a time, and passes if it matches nothing.
    add_test(NAME ${name} COMMAND sh -ec [[for pattern; do "$0" "$pattern"; done]] $<TARGET_FILE:${program}> ${ARGN})
    set_tests_properties(${name} PROPERTIES FAIL_REGULAR_EXPRESSION " 0 test\\(s\\) run")
endfunction()

# seqsync_test(name LABEL unit ... TIMEOUT 60 SOURCES test_x.c ... LINK lib ...): a cmocka program run by ctest.
# tests/README.md lists the labels. SANITIZED_CASES pattern ...: under a sanitizer, only the cases that match are run.
# SAMPLE_CASES pattern ...: these cases of a thorough test are also the test name_sample, which is not thorough.
function(seqsync_test name)
    cmake_parse_arguments(ARG "" "TIMEOUT" "LABEL;SAMPLE_CASES;SANITIZED_CASES;SOURCES;LINK" ${ARGN})
    seqsync_program(${name} SOURCES ${ARG_SOURCES} LINK ${ARG_LINK} cmocka)
    # At -O3 the tests' own code takes longer to compile than the product. Sources of the product keep their flags.
    list(FILTER ARG_SOURCES INCLUDE REGEX "(^|/)test_[^/]*$")
    set_property(SOURCE ${ARG_SOURCES} APPEND PROPERTY COMPILE_OPTIONS $<$<CONFIG:Release>:-O1>)
    if(SEQSYNC_SANITIZE AND ARG_SANITIZED_CASES)
        seqsync_test_cases(${name} ${name} ${ARG_SANITIZED_CASES})
    else()
        add_test(NAME ${name} COMMAND ${name})
    endif()
    # Those that may take long begin first, or the last one would run alone.
    if(ARG_TIMEOUT)
        set(cost ${ARG_TIMEOUT})
    else()
        set(ARG_TIMEOUT 300)
        set(cost 120)
    endif()
    if("slow" IN_LIST ARG_LABEL)
        math(EXPR cost "${cost} + 300")
    endif()
    set_tests_properties(${name} PROPERTIES LABELS "${ARG_LABEL}" TIMEOUT ${ARG_TIMEOUT} COST ${cost})
    if(ARG_SAMPLE_CASES AND NOT SEQSYNC_SANITIZE)
        seqsync_test_cases(${name}_sample ${name} ${ARG_SAMPLE_CASES})
        list(REMOVE_ITEM ARG_LABEL slow thorough)
        set_tests_properties(${name}_sample PROPERTIES LABELS "${ARG_LABEL}" TIMEOUT ${ARG_TIMEOUT})
    endif()
endfunction()
