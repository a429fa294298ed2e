# Not part of the build: run.sh configures this folder against an installed tree.
cmake_minimum_required(VERSION 4.4)
project(consumer LANGUAGES C)
find_package(seqsync 0.1 REQUIRED COMPONENTS seqsync attention)
add_executable(consumer consumer.c)
target_link_libraries(consumer PRIVATE seqsync::attention)
