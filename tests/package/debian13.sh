#!/bin/bash
# Runs readme.sh on the files of this checkout in a new Debian 13, as root without sudo or apt's lists.
# Needs root, micromamba and the machine's Debian mirror.
set -euo pipefail
umask 022

cd "$(dirname "$0")/../.."
folder=$PWD/.cache/test-debian13
root=$folder/root
url=''
# shellcheck disable=SC1091 # beside this file
. tests/package/mirror.sh

remove() { rm -rf --one-file-system "$folder"; }
in_root() { DEBIAN_FRONTEND=noninteractive tests/package/enter-root "$root" "$@"; }

remove
trap remove EXIT
mkdir -p "$root/etc/dpkg/dpkg.cfg.d" "$root/src"
chmod 700 "$folder" # the root has setuid programs
echo force-unsafe-io >"$root/etc/dpkg/dpkg.cfg.d/test"
unshare --mount debootstrap --variant=minbase trixie "$root" "$url"
git ls-files -z | tar --null --files-from - --create | tar --directory "$root/src" --extract

in_root apt-get -qq -o Acquire::Retries=3 update
in_root apt-get -qq -o Acquire::Retries=3 install --no-install-recommends ca-certificates python3-venv

install "$(command -v micromamba)" "$root/usr/local/bin"
in_root /src/deploy/install-toolchain

# Installing the packages of deploy/test would take minutes, so apt only resolves them.
echo 'APT::Get::Simulate "true";' >"$root/simulate.conf"
in_root env APT_CONFIG=/simulate.conf /src/deploy/install-deps test

rm -r "$root"/var/lib/apt/lists/*
in_root /src/tests/package/readme.sh
