cmake_minimum_required(VERSION 4.4)
project(seqsync VERSION 0.11.0 LANGUAGES C)

# This command comes only with the Python package, and so does its manual page.
if(SKBUILD)
    install(FILES deploy/man/seqsync-compare.1 DESTINATION ${SKBUILD_DATA_DIR}/share/man/man1 COMPONENT wheel)
endif()

# deploy/build-wheel packs the files of another build tree.
if(SEQSYNC_WHEEL_FROM)
    install(SCRIPT ${SEQSYNC_WHEEL_FROM}/cmake_install.cmake COMPONENT wheel)
    return()
endif()

set(oldest_GNU 16)
set(oldest_Clang 22)
if(CMAKE_C_COMPILER_VERSION VERSION_LESS "${oldest_${CMAKE_C_COMPILER_ID}}")
    message(FATAL_ERROR "seqsync needs GCC ${oldest_GNU} or Clang ${oldest_Clang}, or a later one, but CC is "
        "${CMAKE_C_COMPILER_ID} ${CMAKE_C_COMPILER_VERSION}; docs/guide/install.md says how to get GCC")
endif()

list(APPEND CMAKE_MODULE_PATH "${CMAKE_SOURCE_DIR}/deploy/cmake")
include(GNUInstallDirs)
include(SeqsyncHelpers)

find_package(Threads REQUIRED)
include(dependencies)
if(NOT CMAKE_HAVE_LIBC_PTHREAD)
    # Before glibc 2.34, these are not part of libc.
    target_link_libraries(seqsync_flags INTERFACE Threads::Threads rt ${CMAKE_DL_LIBS})
endif()

enable_testing()

add_subdirectory(proto)
add_subdirectory(daemon)
add_subdirectory(client)
include(wheel)
if(SKBUILD)
    return()
endif()
include(install)
if(SEQSYNC_TESTS)
    add_subdirectory(tests)
endif()
add_subdirectory(deploy)
