cmake_minimum_required(VERSION 3.25)
project(seqsync VERSION 0.10.0 LANGUAGES C)

# This command comes only with the Python package, and so does its manual page.
if(SKBUILD)
    install(FILES deploy/man/seqsync-compare.1 DESTINATION ${SKBUILD_DATA_DIR}/share/man/man1 COMPONENT wheel)
endif()

# deploy/build-wheel packs the files of another build tree.
if(SEQSYNC_WHEEL_FROM)
    install(SCRIPT ${SEQSYNC_WHEEL_FROM}/cmake_install.cmake COMPONENT wheel)
    return()
endif()

if(CMAKE_C_COMPILER_ID STREQUAL GNU AND CMAKE_C_COMPILER_VERSION VERSION_LESS 11)
    message(FATAL_ERROR "seqsync needs GCC 11 or later, or Clang, but CC is GCC ${CMAKE_C_COMPILER_VERSION}")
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
