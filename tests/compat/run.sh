#!/bin/bash
# Tests that programs and files from the first release work with a build.
#
#   run.sh worker BUILD_DIR       a worker compiled against the release's headers, on two nodes
#   run.sh checkpoint BUILD_DIR   the trainer resumes the release's checkpoint
#   run.sh config BUILD_DIR       the daemon loads the release's configuration and key files
#   run.sh regenerate BUILD_DIR   rewrites the release's files in data/, from a build of it:
#
#     git worktree add ../first 55742d4
#     (cd ../first && cmake --preset release -DSEQSYNC_TESTS=OFF && cmake --build --preset release)
#     tests/compat/run.sh regenerate ../first/build/release
#
# The key in data/ was made for this test and protects nothing.
set -euo pipefail

release=55742d4
here=$(cd "$(dirname "$0")" && pwd)
data=$here/data/$release

fail() {
    printf 'FAILED: %s\n' "$1" >&2
    exit 1
}

[ $# -eq 2 ] || fail "usage: run.sh worker|checkpoint|config|regenerate BUILD_DIR"
build=$(cd "$2" && pwd)
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
export SEQSYNCD=$build/daemon/seqsyncd LD_LIBRARY_PATH=$build/client/lib:$build/client/attention

# extract PATH: copies a file or folder of the release to $work.
extract() {
    git -C "$here" cat-file -e "$release^{commit}" ||
        fail "commit $release is not in this clone; run git fetch --unshallow, or clone in full"
    git -C "$here/../.." archive "$release" "$1" | tar -xm -C "$work"
}

on_two_nodes() { "$build/client/ctl/seqctl" run --nodes 2 --prefix never "$@"; }

test_worker() {
    local current grown
    extract include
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
    local conf=$work/deploy/conf/seqsync.conf
    extract deploy/conf/seqsync.conf
    "$SEQSYNCD" --check-config --config "$conf"

    # The shipped file has only comments. Enable every setting in it, with its default or its example.
    install -m 600 "$data.key" "$work/key"
    sed -E -e 's/^#([a-z-]+ =)/\1/' -e 's/^# for example: //' \
        -e "s,^secret-key-file =,& $work/key," -e "s,= (ipc://)?/(run|var/lib)/seqsync,= \1$work," \
        -e "s,^worker-user =,& $(id -un)," -e "s,^(worker|admin)-group =,& $(id -gn)," \
        -e '/^member =/d' "$conf" >"$work/all.conf"
    printf '[peers]\nmember = node-a ipc://%s %s\nmember = node-b ipc://%s %s\n' "$work/a" "$(cat "$data.key.pub")" \
        "$work/b" "$("$SEQSYNCD" --genkey "$work/b.key")" >>"$work/all.conf"
    "$SEQSYNCD" --check-config --config "$work/all.conf" | grep 'node-a, 2 members, with keys'
}

regenerate() {
    extract include
    "$here/abi.py" describe "$work/include" "$build"/client/*/libseqsync*.so | gzip -9n >"$data.abi.gz"
    train --stop-after 10 --save "$data.checkpoint"
    train
    jq '{samples, distributed_loss}' "$work/summary.json" >"$data.losses.json"
    rm -f "$data.key"
    "$SEQSYNCD" --genkey "$data.key" >"$data.key.pub"
}

case $1 in
worker | checkpoint | config) "test_$1" ;;
regenerate) regenerate ;;
*) fail "there is no test $1" ;;
esac
