# Finds the libraries and tools of the build, and names the Debian packages of all that are missing.
set(missing)
find_package(PkgConfig)
if(NOT PKG_CONFIG_FOUND)
    list(APPEND missing pkg-config)
endif()
find_program(PROTOC_C protoc-c)
if(NOT PROTOC_C)
    list(APPEND missing protobuf-c-compiler)
endif()

macro(seqsync_needs prefix module package)
    if(PKG_CONFIG_FOUND)
        pkg_check_modules(${prefix} IMPORTED_TARGET ${module})
    endif()
    if(NOT ${prefix}_FOUND)
        list(APPEND missing ${package})
    endif()
endmacro()

seqsync_needs(UV libuv libuv1-dev)
seqsync_needs(ZMQ libzmq libzmq3-dev)
seqsync_needs(CRYPTO libcrypto>=3 libssl-dev)
seqsync_needs(PROTOBUF_C libprotobuf-c libprotobuf-c-dev)
seqsync_needs(OPENBLAS openblas libopenblas-pthread-dev)
seqsync_needs(XXHASH libxxhash libxxhash-dev)
seqsync_needs(SYSTEMD libsystemd libsystemd-dev)
# Only its header: the daemon loads the library at run time, if [metrics] listen is set.
seqsync_needs(MICROHTTPD libmicrohttpd>=0.9.71 libmicrohttpd-dev)
include_directories(SYSTEM ${MICROHTTPD_INCLUDEDIR})
# Likewise, if [cluster] etcd is set.
seqsync_needs(CURL libcurl libcurl4-openssl-dev)
seqsync_needs(JANSSON jansson libjansson-dev)
seqsync_needs(SMARTCOLS smartcols libsmartcols-dev)
seqsync_needs(PNG libpng libpng-dev)

if(missing)
    list(JOIN missing " " missing)
    message(FATAL_ERROR "seqsync cannot be built without these packages. On Debian or Ubuntu:\n"
        "  sudo apt-get install ${missing}\n"
        "A wheel that deploy/build-wheel has made needs none of them; see docs/guide/install.md.")
endif()
