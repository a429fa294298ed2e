#!/bin/bash
# Tests that the programs of release 0.10.0, and the stored files of earlier releases, work with a build.
#
#   run.sh worker BUILD_DIR       a worker compiled against the headers of 0.10.0, on two nodes
#   run.sh library BUILD_DIR      the library and the workers of 0.10.0, built from git
#   run.sh checkpoint BUILD_DIR   the trainer resumes the releases' checkpoints
#   run.sh config BUILD_DIR       the daemon loads the releases' configuration and key files
#   run.sh kernel BUILD_DIR       jobs run on a kernel with 64 KiB pages and without pidfd_open
#   run.sh store BUILD_DIR COMMIT writes a release's files to data/, from a build of it:
#
#     git worktree add ../release COMMIT
#     (cd ../release && cmake --preset release -DSEQSYNC_TESTS=OFF && cmake --build --preset release)
#     tests/compat/run.sh store ../release/build/release COMMIT
#
# The keys in data/ were made for this test and protect nothing.
set -euo pipefail

oldest_supported=35152cdd    # 0.10.0, for programs and libraries
stored_by=(55742d4 35152cdd) # 0.1.0 and 0.10.0
here=$(cd "$(dirname "$0")" && pwd)

fail() {
    printf 'FAILED: %s\n' "$1" >&2
    exit 1
}

[ $# -ge 2 ] || fail "usage: run.sh worker|library|checkpoint|config|kernel|store BUILD_DIR [COMMIT]"
build=$(cd "$2" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export SEQSYNCD=$build/daemon/seqsyncd LD_LIBRARY_PATH=$build/client/lib:$build/client/attention

# extract_from COMMIT PATH ...: copies files or folders of a commit to $work.
extract_from() {
    git -C "$here" cat-file -e "$1^{commit}" ||
        fail "commit $1 is not in this clone; run git fetch --unshallow, or clone in full"
    git -C "$here/../.." archive "$@" | tar -xm -C "$work"
}

on_two_nodes() { "$build/client/ctl/seqctl" run --nodes 2 --prefix never "$@"; }

test_worker() {
    local current grown
    extract_from "$oldest_supported" include
    gcc -O1 -I"$work/include" -o "$work/worker" "$here/worker.c" -L"$build/client/lib" \
        -L"$build/client/attention" -lseqsync-attention -lseqsync -lm
    current=$(on_two_nodes --workers 4 -- "$work/worker")
    grown=$(on_two_nodes --workers 4 -- env LD_LIBRARY_PATH="$build/tests/compat/grown" "$work/worker")
    printf '%s\n' "$current" "$grown"
    [ "$(grep -c '^passed; seqsync_batch.size is 4096' <<<"$current"$'\n'"$grown")" -eq 8 ] ||
        fail "not every rank passed"
    [ "$current" != "$grown" ] || fail "the libraries with appended fields were not loaded"
}

# train OPTION ...: a 20-step schedule on generated text; the summary goes to $work/summary.json.
train() {
    local n
    for n in {1..200}; do
        printf '%d times %d is %d.\n\n' "$n" "$n" $((n * n))
    done >"$work/text"
    on_two_nodes --workers 2 -- "$build/client/trainer/seqsync-trainer" --task text --text "$work/text" \
        --tokens 256 --width 4 --layers 1 --heads 1 --steps 20 --warmup 2 --lr 0.03 --placement zigzag \
        --no-evaluation --quiet --out "$work" "$@"
}

test_checkpoint() {
    local data=$here/data/$1
    train --resume "$data.checkpoint"
    # Restored steps have no time, so a run that started from step 0 fails although its losses match.
    jq -e '.step_seconds | map(. == null) == [range(20) | . < 10]' "$work/summary.json" ||
        fail "the trainer did not resume after step 10"
    jq -e --slurpfile stored "$data.losses.json" '
        .samples == $stored[0].samples and
        ([.distributed_loss, $stored[0].distributed_loss] | transpose | map(.[0] / .[1] - 1 | fabs) |
            max | debug) < 1e-5' "$work/summary.json" ||
        fail "the samples or losses differ from $data.losses.json: $(jq -c .distributed_loss "$work/summary.json")"
}

# --check-config opens no sockets. With several members, it checks the secret key against the public one.
test_config() {
    local conf=$work/deploy/conf/seqsync.conf data=$here/data/$1
    extract_from "$1" deploy/conf/seqsync.conf
    "$SEQSYNCD" --check-config --config "$conf"

    # The shipped file has only comments. Enable every setting in it, with its default or its example.
    install -m 600 "$data.key" "$work/key"
    sed -E -e 's/^#([a-z-]+ =)/\1/' -e 's/^# for example: //' \
        -e "s,^secret-key-file =,& $work/key," -e "s,= (ipc://)?/(run|var/lib)/seqsync,= \1$work," \
        -e "s,^worker-user =,& $(id -un)," -e "s,^((worker|admin)-group =).*,\1 $(id -gn)," \
        -e '/^member =/d' "$conf" >"$work/all.conf"
    printf '[peers]\nmember = node-a ipc://%s %s\nmember = node-b ipc://%s %s\n' "$work/a" "$(cat "$data.key.pub")" \
        "$work/b" "$("$SEQSYNCD" --genkey "$work/$1.key")" >>"$work/all.conf"
    "$SEQSYNCD" --check-config --config "$work/all.conf" | grep 'node-a, 2 members, with keys'
}

# These are run in $work, on the sources of $oldest_supported.
compile_old() { gcc -std=gnu11 -D_GNU_SOURCE -fPIC -w -I. -Iinclude "$@"; }

link_old() {
    mkdir "$1"
    gcc -shared -o "$1/libseqsync.so.0" ./*.o -Wl,--no-undefined,-soname,libseqsync.so.0 \
        -Wl,--version-script=client/lib/libseqsync.map -lprotobuf-c -lxxhash -lm
}

# mixed OLD_RANKS SEQCTL_OPTION ... -- COMMAND ...: a job whose ranks that match the pattern OLD_RANKS
# load the old library, and the others the current one. The workers check their own results.
mixed() {
    local ranks=$1 options=()
    shift
    while [ "$1" != -- ]; do
        options+=("$1")
        shift
    done
    shift
    # shellcheck disable=SC2016 # The workers' shell expands these.
    OLD=$work/old SEQSYNC_LOG=debug "$build/client/ctl/seqctl" run --quiet "${options[@]}" -- bash -c \
        '[[ $RANK != $0 ]] || LD_LIBRARY_PATH=$OLD:$LD_LIBRARY_PATH; exec "$@"' "$ranks" "$@" >out 2>&1 ||
        fail "$* with the old library on ranks $ranks: $(cat out)"
}

# expect COUNT PATTERN: so many lines of the last job match.
expect() { [ "$(grep -c -- "$2" out)" -eq "$1" ] || fail "expected $1 lines with '$2' in: $(cat out)"; }

test_library() {
    local name current number remedy
    extract_from "$oldest_supported" include proto client/lib tests/integration
    cd "$work"
    # With this name, each rank's debug line tells which library it has loaded.
    sed -i 's/\(define SEQSYNC_VERSION_STRING\).*/\1 "released"/' include/seqsync/version.h
    protoc-c --c_out=proto -Iproto worker.proto peer.proto admin.proto
    compile_old -r -o proto.o proto/*.c
    compile_old -c client/lib/*.c client/lib/intranode/*.c
    link_old old
    for name in split bucket group layer; do
        compile_old -o "${name}_worker" "tests/integration/${name}_worker.c" old/libseqsync.so.0 \
            -Wl,--as-needed,--allow-shlib-undefined -L"$build/client/attention" -lseqsync-attention -lm
    done
    compile_old -o worker "$here/worker.c" old/libseqsync.so.0 -Wl,--allow-shlib-undefined \
        -L"$build/client/attention" -lseqsync-attention -lm

    # Attention and gradients against their definitions, with the old library, the current one, and both.
    mixed '*' -n 2 -w 4 -- ./worker
    expect 4 passed
    expect 4 'libseqsync released'
    mixed none -n 2 -w 4 -- ./worker
    expect 4 passed
    expect 0 'libseqsync released'
    mixed '[03]' -n 2 -w 4 -- ./worker
    expect 4 passed
    expect 2 'libseqsync released'

    # The other layouts of plans and shared memory: Ulysses, passed queries, K/V staging slots,
    # buckets, collectives and halos. On one node, ranks also write to each other's memory.
    mixed '[03]' -n 2 -w 4 -- ./split_worker 2 1 200 2
    expect 4 'heads 1'
    mixed '[034]' -n 3 -w 6 -s arena.limit=4MiB -s arena.per-user-limit=4MiB -- ./split_worker 3 2 900 6
    expect 6 'guests 1 slots 1'
    mixed '[03]' -n 2 -w 4 -- ./bucket_worker types 2
    mixed 1 -w 3 -- ./bucket_worker small 4
    mixed '[03]' -n 2 -w 4 -- ./group_worker brief shared 0011
    mixed '[03]' -n 2 -w 4 -- ./layer_worker halo 2

    # The same library with only the feature bits of 0.9.
    sed -i -E 's/(hello.features =).*/\1 0xff;/' client/lib/session.c
    compile_old -c client/lib/session.c
    link_old before
    ! on_two_nodes -w 2 -- env LD_LIBRARY_PATH="$work/before" ./bucket_worker types 1 >out 2>&1 ||
        fail "a library of 0.9 was served"
    grep "VERSION: .*needs libseqsync 0.10 or later.*upgrade the job's libseqsync" out || fail "$(cat out)"

    # The same library with a lower and a higher protocol number.
    current=$(SEQSYNC_ADMIN=ipc://$work/none "$build/client/ctl/seqctl" version --json | jq .worker_protocol)
    for number in $((current - 1)) $((current + 1)); do
        sed -i -E "s/(hello.protocol =).*/\1 $number;/" client/lib/session.c
        compile_old -c client/lib/session.c
        link_old "$number"
        ! on_two_nodes -w 2 -- env LD_LIBRARY_PATH="$work/$number" ./bucket_worker types 1 >out 2>&1 ||
            fail "protocol $number was served"
        remedy=$([ "$number" -lt "$current" ] && echo "the job's libseqsync" || echo seqsyncd)
        grep "VERSION: .*protocol $number (.*the daemon $current (.*upgrade $remedy" out || fail "$(cat out)"
    done
}

test_kernel() {
    cd "$work"
    gcc -O1 -I"$here/../../include" -o worker "$here/worker.c" -L"$build/client/lib" \
        -L"$build/client/attention" -lseqsync-attention -lseqsync -lm
    export LD_PRELOAD=$build/tests/compat/libother_kernel.so
    on_two_nodes --workers 4 --keep-logs logs -- ./worker >out
    expect 4 passed
    cat logs/* >out
    expect 2 'pidfd_open: .*Linux 5.3' # Once for each daemon.

    # A killed worker still ends the job: rank 1 dies while the others wait for it.
    ! on_two_nodes --workers 4 -- "$build/tests/integration/scenario_worker" 5 kill 1 2 >out 2>&1 ||
        fail "the job outlived a worker"
    expect 3 'failed WORKER_LOST'
}

store() {
    local data=$here/data/$1
    train --stop-after 10 --save "$data.checkpoint"
    train
    jq '{samples, distributed_loss}' "$work/summary.json" >"$data.losses.json"
    rm -f "$data.key"
    "$SEQSYNCD" --genkey "$data.key" >"$data.key.pub"
}

case $1 in
worker | library | kernel) "test_$1" ;;
checkpoint | config) for release in "${stored_by[@]}"; do "test_$1" "$release"; done ;;
store) store "$3" ;;
*) fail "there is no test $1" ;;
esac
