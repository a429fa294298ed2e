# The native part of the Python package: two libraries and two programs in seqsync/_native. The target and the install
# component are both named wheel, and neither is part of the default. They reuse the objects of the ordinary targets.

# A shared libopenblas.so.0 would be the same instance that NumPy or PyTorch may have loaded, with one thread count for
# all. The static library is private: the version script of libseqsync-attention hides its symbols.
if(NOT OPENBLAS_ARCHIVE)
    message(STATUS "There is no target wheel, because libopenblas.a is missing")
    return()
endif()
add_library(wheel_attention SHARED $<TARGET_OBJECTS:seqsync_attention> $<TARGET_OBJECTS:seqsync_attention_objects>)
target_link_libraries(wheel_attention PRIVATE seqsync ${OPENBLAS_ARCHIVE} m Threads::Threads seqsync_flags)
target_link_options(wheel_attention PRIVATE $<TARGET_PROPERTY:seqsync_attention,LINK_OPTIONS> -Wl,--no-undefined)
set_target_properties(wheel_attention PROPERTIES OUTPUT_NAME seqsync-attention SOVERSION 0 INSTALL_RPATH $ORIGIN
    LIBRARY_OUTPUT_DIRECTORY wheel-files LINKER_LANGUAGE C EXCLUDE_FROM_ALL ON)

# A wheel has no prefix, so its daemon reads /etc/seqsync. This config.c takes the place of the one in the library.
seqsync_program(wheel_seqsyncd SOURCES $<TARGET_OBJECTS:seqsyncd> daemon/host/config.c LINK seqsync_setup)
target_compile_definitions(wheel_seqsyncd PRIVATE "CONFIG_DIRECTORY=\"/etc/seqsync\"")
set_target_properties(wheel_seqsyncd PROPERTIES OUTPUT_NAME seqsyncd RUNTIME_OUTPUT_DIRECTORY wheel-files
    EXPORT_COMPILE_COMMANDS OFF EXCLUDE_FROM_ALL ON)

add_custom_target(wheel)
add_dependencies(wheel seqsync wheel_attention wheel_seqsyncd seqctl)

if(SKBUILD)
    # Libraries outside the system's folders, as in a conda environment, must be found at run time too.
    set_target_properties(seqsync wheel_attention wheel_seqsyncd seqctl PROPERTIES INSTALL_RPATH_USE_LINK_PATH ON
        BUILD_WITH_INSTALL_RPATH ON)
endif()

install(TARGETS seqsync wheel_attention wheel_seqsyncd seqctl
    LIBRARY DESTINATION seqsync/_native/lib COMPONENT wheel EXCLUDE_FROM_ALL NAMELINK_SKIP
    RUNTIME DESTINATION seqsync/_native/bin COMPONENT wheel EXCLUDE_FROM_ALL)
# A wheel has no symbolic links, so each library is one file with its soname.
install(CODE [[
    set(folder "$ENV{DESTDIR}${CMAKE_INSTALL_PREFIX}/seqsync/_native/lib")
    file(RENAME "${folder}/$<TARGET_FILE_NAME:seqsync>" "${folder}/$<TARGET_SONAME_FILE_NAME:seqsync>")]]
    COMPONENT wheel EXCLUDE_FROM_ALL)

# Python runs this file at its start, for seqsync's variables. It goes by the order of the names, so the file of an editable
# install, which starts with an underscore, has made the package importable by then.
install(FILES ${CMAKE_SOURCE_DIR}/client/python/seqsync.pth DESTINATION . COMPONENT wheel EXCLUDE_FROM_ALL)

# deploy/build-wheel --manylinux
if(SEQSYNC_WHEEL_LICENSES)
    install(DIRECTORY ${SEQSYNC_WHEEL_LICENSES}/ DESTINATION ${SKBUILD_METADATA_DIR}/licenses/bundled COMPONENT wheel)
    # conda's compiler adds its own folder to the search path, and auditwheel would bundle libraries from there.
    install(CODE [[
        file(GLOB files "${CMAKE_INSTALL_PREFIX}/seqsync/_native/*/*")
        execute_process(COMMAND patchelf --force-rpath --set-rpath $ORIGIN ${files} COMMAND_ERROR_IS_FATAL ANY)]]
        COMPONENT wheel)
endif()
