cmake_minimum_required(VERSION 3.25)
project(seqsync VERSION 0.1.0 LANGUAGES C)

list(APPEND CMAKE_MODULE_PATH "${CMAKE_SOURCE_DIR}/deploy/cmake")
include(GNUInstallDirs)
include(SeqsyncHelpers)

find_package(Threads REQUIRED)
include(dependencies)

enable_testing()

add_subdirectory(proto)
add_subdirectory(daemon)
if(SKBUILD)
    include(wheel)
    return()
endif()
add_subdirectory(client)
include(install)
if(SEQSYNC_TESTS)
    add_subdirectory(tests)
endif()
add_subdirectory(deploy)
