#!/bin/bash
# Builds a manylinux wheel, checks its tag and licenses, and runs its programs on glibc 2.28: a job on two
# nodes with keys, which checks its attention and gradients. Another architecture runs under qemu.
#
#   manylinux.sh x86_64|aarch64
set -euo pipefail

top=$(cd "$(dirname "$0")/../.." && pwd)
arch=${1?usage: manylinux.sh x86_64|aarch64}
tools=$top/.cache/manylinux/$arch/tools
qemu=$top/.cache/manylinux/$arch/qemu
sysroot=$tools/$arch-conda-linux-gnu/sysroot

fail() {
    echo "error: $1" >&2
    exit 1
}

if [[ $$ -ne 1 || -z ${MANYLINUX_WHEEL-} ]]; then
    MANYLINUX_WHEEL=$("$top/deploy/build-wheel" --manylinux "$arch")
    if [ "$arch" = "$(uname -m)" ]; then
        "$top/deploy/fetch-programs" etcd-server
    elif [ ! -x "$qemu/bin/qemu-execve-$arch" ]; then
        micromamba create --quiet --yes --override-channels --channel conda-forge --prefix "$qemu" "qemu-execve-$arch"
    fi
    # In these namespaces all ports are free, and no process or file outlives the script.
    export MANYLINUX_WHEEL
    exec timeout -k 5 600 unshare --map-root-user --net --pid --fork --kill-child --mount-proc "$0" "$arch"
fi

ip link set lo up
mount -t tmpfs -o mode=755 none /run
work=$(mktemp -d -p /run)
cd "$work"
python3 -m zipfile --extract "$MANYLINUX_WHEEL" .
native=$work/seqsync/_native
chmod +x "$native"/bin/*

check_contents() {
    local name
    "$top/.cache/wheel-tools/bin/auditwheel" show "$MANYLINUX_WHEEL" | tr '\n' ' ' |
        grep -o "following platform tag: *\"manylinux_2_2[4-8]_$arch\"" || fail "the wheel needs more than glibc 2.28"
    for name in $(basename -a seqsync.libs/* | cut -d- -f1) openblas jansson protobuf-c xxhash gcc; do
        find seqsync-*.dist-info/licenses/bundled/"$name" -type f ! -name ORIGIN | grep . || fail "$name has no license"
    done
    if readelf --dynamic "$native"/*/* seqsync.libs/* | grep 'PATH.*[:[]/'; then
        fail "the wheel looks for libraries in a folder of this machine"
    fi
    if nm --dynamic --defined-only seqsync.libs/libcrypto* | grep -cv ' A \| seqsync_'; then
        fail "the bundled libcrypto would take calls that are meant for the system's"
    fi
}

soon() {
    local deadline=$((SECONDS + 120))
    until "$@"; do
        [ "$SECONDS" -lt "$deadline" ] || fail "timed out: $*"
        sleep 0.2
    done
}

# Programs run through $loader.
seqsyncd() { "${loader[@]}" "$native/bin/seqsyncd" "$@"; }
seqctl() { "${loader[@]}" "$native/bin/seqctl" "$@"; }
healthy() { seqctl --admin "$PWD/$1/admin.sock" status 2>&1 | grep 'health  OK'; }
worker() {
    SEQSYNC_SOCKET=$PWD/$1/seqsync.sock SEQSYNC_JOB=check RANK=$2 WORLD_SIZE=2 OPENBLAS_NUM_THREADS=1 \
        "${loader[@]}" "$work/worker" | grep ^passed
}

# start_node NAME [SETTING ...]
start_node() {
    seqsyncd -c "$1/conf" --user root --install-node "nodes/$1.node"
    SEQSYNC_NODE_RUNTIME_DIR=$PWD/$1 SEQSYNC_NODE_STATE_DIR=$PWD/$1 seqsyncd -c "$PWD/$1/conf" "${@:2}" &
}

# run_job PORT [SETTING ...]: starts the nodes a and b in a new folder, and a rank on each.
run_job() {
    mkdir "$work/$1"
    cd "$work/$1"
    seqsyncd --init-cluster nodes "a=127.0.0.1:$1" "b=127.0.0.1:$(($1 + 50))" "${@:2}"
    start_node a "${only_a[@]}"
    start_node b
    soon healthy a
    soon healthy b
    worker b 1 &
    worker a 0
    wait $!
    seqctl --admin "$PWD/a/admin.sock" nodes | tee table
    grep -qE '^b +up ' table
}

on_glibc_2_28() {
    # zlib is the only library besides glibc that the wheel expects of the system.
    mkdir system
    cp "$tools/../libraries/lib/libz.so.1" system
    loader=("$sysroot/lib64/ld-2.28.so" --inhibit-cache --library-path "$sysroot/lib64:$work/system")
    [ "$arch" = "$(uname -m)" ] || loader=("$qemu/bin/qemu-execve-$arch" -cpu neoverse-n1 "${loader[@]}")
    only_a=()
    run_job 7400
    seqctl plan --ranks 2 --batch - --image plan.png >/dev/null <<<'{"tokens": 4096}'
    file plan.png | grep 'PNG image'
}

# etcd and metrics use this machine's libcurl and libmicrohttpd, which need this machine's glibc.
with_system_libraries() {
    local url=https://127.0.0.1:2379 cert=$work/cert.pem key=$work/key.pem
    openssl req -x509 -newkey rsa:2048 -nodes -subj /CN=etcd -addext subjectAltName=IP:127.0.0.1 -days 365 \
        -keyout "$key" -out "$cert" 2>/dev/null
    "$("$top/deploy/fetch-programs" etcd-server)/etcd" --data-dir "$work/etcd" --logger zap --log-level error \
        --listen-client-urls $url --advertise-client-urls $url --client-cert-auth --trusted-ca-file "$cert" \
        --cert-file "$cert" --key-file "$key" &
    loader=()
    only_a=(--set metrics.listen=127.0.0.1:9400)
    run_job 7600 --set cluster.etcd=$url --set "cluster.ca-file=$cert" --set "cluster.cert-file=$cert" \
        --set "cluster.key-file=$key"
    curl --silent --noproxy '*' http://127.0.0.1:9400/metrics | grep -c ^seqsync_
}

check_contents
"$tools/bin/$arch-conda-linux-gnu-gcc" -O1 -I"$top/include" -o worker "$top/tests/compat/worker.c" \
    "$native"/lib/* -Wl,-rpath,"$native/lib" -lm
on_glibc_2_28
[ "$arch" != "$(uname -m)" ] || with_system_libraries
echo "passed: $MANYLINUX_WHEEL"
