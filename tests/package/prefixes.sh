#!/bin/bash
# For several prefixes, the unit names the configuration file that CMake installs, and that the daemon
# is compiled to read. Nothing is compiled, and only the files of deploy/ are installed.
set -euo pipefail

top=$(cd "$(dirname "$0")/../.." && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT

# check_prefix FOLDER CMAKE_OPTION...: FOLDER is where the configuration belongs.
check_prefix() {
    echo "== ${*:2}"
    rm -rf "$work/root"
    cmake -S "$top" -B "$work/build" -G Ninja -DSEQSYNC_TESTS=OFF "${@:2}" >/dev/null
    DESTDIR=$work/root cmake --install "$work/build/deploy" >/dev/null
    ls "$work/root$1/seqsync.conf"
    grep -rhF --include=seqsyncd.service -e "--config $1/seqsync.conf" "$work/root"
    grep -rhF --include=seqsync.conf -e "d $1/keys " "$work/root"
    grep -m1 -oE "CONFIG_DIRECTORY=[\\\"]+$1[\\\"]" "$work/build/compile_commands.json"
}

check_prefix /usr/local/etc/seqsync
check_prefix /etc/seqsync -DCMAKE_INSTALL_PREFIX=/usr
check_prefix /etc/opt/seqsync/seqsync -DCMAKE_INSTALL_PREFIX=/opt/seqsync
check_prefix /etc/seqsync -DCMAKE_INSTALL_PREFIX=/usr/local -DCMAKE_INSTALL_SYSCONFDIR=/etc
