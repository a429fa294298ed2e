# The native part of the Python package: two libraries and two programs in seqsync/_native.

# A shared libopenblas.so.0 would be the same instance that NumPy or PyTorch may have loaded, with one thread count for
# all. The static library is private: the version script of libseqsync-attention hides its symbols.
find_library(OPENBLAS_ARCHIVE libopenblas.a HINTS ${OPENBLAS_LIBRARY_DIRS} ${OPENBLAS_LIBDIR})
if(NOT OPENBLAS_ARCHIVE)
    message(FATAL_ERROR "The Python package needs the static library libopenblas.a. On Debian or Ubuntu:\n"
        "  sudo apt-get install libopenblas-pthread-dev")
endif()
set_target_properties(PkgConfig::OPENBLAS PROPERTIES INTERFACE_LINK_LIBRARIES "${OPENBLAS_ARCHIVE};m;Threads::Threads")

foreach(folder lib attention ctl)
    add_subdirectory(client/${folder})
endforeach()
target_link_options(seqsync_attention PRIVATE -Wl,--no-undefined)

# A wheel has no symbolic links, so each library is one file with its soname.
set_target_properties(seqsync seqsync_attention PROPERTIES VERSION 0)
install(TARGETS seqsync seqsync_attention LIBRARY DESTINATION seqsync/_native/lib COMPONENT wheel NAMELINK_SKIP)
install(TARGETS seqsyncd seqctl RUNTIME DESTINATION seqsync/_native/bin COMPONENT wheel)
