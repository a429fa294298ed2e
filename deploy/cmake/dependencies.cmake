# Finds the libraries and tools of the build, and names the packages of all that are missing.
set(missing_apt)
set(missing_dnf)
macro(seqsync_missing apt dnf)
    list(APPEND missing_apt ${apt})
    list(APPEND missing_dnf ${dnf})
endmacro()

find_package(PkgConfig)
if(NOT PKG_CONFIG_FOUND)
    seqsync_missing(pkg-config pkgconf-pkg-config)
endif()
# Newer packages of protobuf-c have only the plugin for protoc.
find_program(PROTOC_GEN_C protoc-gen-c)
if(PROTOC_GEN_C)
    cmake_path(GET PROTOC_GEN_C PARENT_PATH plugin_folder)
    find_program(PROTOC_C NAMES protoc-c protoc NAMES_PER_DIR HINTS ${plugin_folder})
endif()
if(NOT PROTOC_C)
    seqsync_missing(protobuf-c-compiler protobuf-c-compiler)
endif()

macro(seqsync_needs prefix module apt dnf)
    if(PKG_CONFIG_FOUND)
        pkg_check_modules(${prefix} IMPORTED_TARGET ${module})
    endif()
    if(NOT TARGET PkgConfig::${prefix})
        seqsync_missing(${apt} ${dnf})
    endif()
endmacro()

# pip builds without such a library if it is missing. The sources then see SEQSYNC_WITHOUT_<prefix>.
option(SEQSYNC_OPTIONAL_LIBRARIES "In a build by pip, use the optional libraries that are installed" ON)
macro(seqsync_optional prefix module apt dnf)
    if(NOT SKBUILD)
        seqsync_needs(${prefix} ${module} ${apt} ${dnf})
    elseif(PKG_CONFIG_FOUND AND SEQSYNC_OPTIONAL_LIBRARIES)
        pkg_check_modules(${prefix} IMPORTED_TARGET ${module})
    endif()
    if(SKBUILD AND NOT TARGET PkgConfig::${prefix})
        message(STATUS "Building without the optional ${module}")
        add_library(PkgConfig::${prefix} INTERFACE IMPORTED)
        add_compile_definitions(SEQSYNC_WITHOUT_${prefix})
    endif()
endmacro()

# Fedora and RHEL name the threaded OpenBLAS libopenblasp, and may have no file for pkg-config.
find_library(OPENBLAS_THREADED openblasp)
find_path(OPENBLAS_HEADERS openblas_config.h PATH_SUFFIXES openblas)
if(OPENBLAS_THREADED AND OPENBLAS_HEADERS)
    add_library(PkgConfig::OPENBLAS INTERFACE IMPORTED)
    target_include_directories(PkgConfig::OPENBLAS INTERFACE ${OPENBLAS_HEADERS})
    target_link_libraries(PkgConfig::OPENBLAS INTERFACE ${OPENBLAS_THREADED})
else()
    seqsync_needs(OPENBLAS openblas libopenblas-pthread-dev openblas-devel)
endif()
find_library(OPENBLAS_ARCHIVE NAMES libopenblasp.a libopenblas.a NAMES_PER_DIR
    HINTS ${OPENBLAS_LIBRARY_DIRS} ${OPENBLAS_LIBDIR})
if(SKBUILD AND NOT OPENBLAS_ARCHIVE)
    seqsync_missing(libopenblas-pthread-dev openblas-static)
endif()

seqsync_needs(UV libuv libuv1-dev libuv-devel)
seqsync_needs(ZMQ libzmq libzmq3-dev zeromq-devel)
seqsync_needs(CRYPTO libcrypto>=3 libssl-dev openssl-devel)
seqsync_needs(PROTOBUF_C libprotobuf-c libprotobuf-c-dev protobuf-c-devel)
seqsync_needs(XXHASH libxxhash libxxhash-dev xxhash-devel)
seqsync_needs(JANSSON jansson libjansson-dev jansson-devel)
# Only its header: the daemon loads the library at run time, if [metrics] listen is set.
seqsync_optional(MICROHTTPD libmicrohttpd>=0.9.71 libmicrohttpd-dev libmicrohttpd-devel)
include_directories(SYSTEM ${MICROHTTPD_INCLUDEDIR})
# Likewise, if [cluster] etcd is set.
seqsync_optional(CURL libcurl libcurl4-openssl-dev libcurl-devel)
seqsync_optional(PNG libpng libpng-dev libpng-devel)

if(missing_apt)
    list(REMOVE_DUPLICATES missing_apt)
    list(JOIN missing_apt " " missing_apt)
    list(JOIN missing_dnf " " missing_dnf)
    message(FATAL_ERROR "seqsync cannot be built without these packages. On Debian or Ubuntu:\n"
        "  sudo apt-get install ${missing_apt}\n"
        "On Fedora, or on RHEL 9 with the EPEL and CRB repositories:\n"
        "  sudo dnf install ${missing_dnf}\n"
        "Without root, the Python package can be built with libraries from conda-forge:\n"
        "  micromamba create -p ~/seqsync-deps -c conda-forge 'gcc>=16' pkg-config protobuf-c libuv zeromq openssl "
        "jansson xxhash 'openblas=*=pthreads*'\n"
        "  micromamba run -p ~/seqsync-deps pip install CLONE_OR_URL\n"
        "A wheel needs none of them; see docs/guide/install.md.")
endif()
