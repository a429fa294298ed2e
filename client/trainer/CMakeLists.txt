# seqsync-trainer: everything but main in one library, so that tests reach it.
file(GLOB_RECURSE sources CONFIGURE_DEPENDS RELATIVE ${CMAKE_CURRENT_SOURCE_DIR} *.c)
list(REMOVE_ITEM sources main.c)
if(CMAKE_SYSTEM_PROCESSOR MATCHES "x86_64|AMD64")
    set_source_files_properties(kernels/kernels_avx2.c PROPERTIES COMPILE_OPTIONS "-mavx2;-Wno-psabi")
    set_source_files_properties(kernels/kernels_avx512.c PROPERTIES COMPILE_OPTIONS
        "-mavx512f;-mavx512bw;-mavx512dq;-mavx512vl;-mprefer-vector-width=512;-Wno-psabi")
else()
    list(REMOVE_ITEM sources kernels/kernels_avx2.c kernels/kernels_avx512.c)
endif()
set_source_files_properties(kernels/kernels_portable.c PROPERTIES COMPILE_OPTIONS "-Wno-psabi")

seqsync_static(seqsync_trainer SOURCES ${sources}
    LINK seqsync seqsync_attention seqsync_text_file PkgConfig::OPENBLAS PkgConfig::PNG
        PkgConfig::JANSSON PkgConfig::XXHASH m)

seqsync_program(seqsync-trainer SOURCES main.c LINK seqsync_trainer)
seqsync_finds_libraries(seqsync-trainer "${CMAKE_INSTALL_FULL_BINDIR}")
install(TARGETS seqsync-trainer RUNTIME DESTINATION ${CMAKE_INSTALL_BINDIR})
install(FILES ${PROJECT_SOURCE_DIR}/deploy/man/seqsync-trainer.1 DESTINATION ${CMAKE_INSTALL_MANDIR}/man1)
