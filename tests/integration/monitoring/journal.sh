#!/bin/bash
# A real journald, in namespaces of its own, finds a failed job's entries by job and rank.
#
#     journal.sh SEQSYNCD SCENARIO_WORKER
set -euo pipefail

journald=/lib/systemd/systemd-journald
isolate=(unshare --map-root-user --mount --net --pid --fork --kill-child --mount-proc)
if [ -z "${JOURNAL_TEST_INSIDE-}" ]; then
    if [ ! -x $journald ] || [ ! -s /etc/machine-id ] || ! "${isolate[@]}" true; then
        echo "skipped: needs $journald, /etc/machine-id and user namespaces"
        exit 77
    fi
    JOURNAL_TEST_INSIDE=1 exec "${isolate[@]}" "$0" "$@"
fi

soon() {
    for _ in $(seq 400); do
        "$@" && return
        sleep 0.05
    done
    journalctl --no-pager
    echo "timed out: $*"
    exit 1
}
logged() { journalctl -q -o cat "${@:2}" | grep -- "$1"; }

mount -t tmpfs none /run
mount -t tmpfs none /var/log
mkdir -p /run/systemd/journald.conf.d /run/test
printf '[Journal]\nStorage=volatile\nReadKMsg=no\nAudit=\n' >/run/systemd/journald.conf.d/test.conf
$journald &
soon test -S /run/systemd/journal/stdout

touch /run/test/empty.conf
export SEQSYNC_SOCKET=/run/test/worker.sock
# shellcheck disable=SC2016 # expanded by the shell that has the journal as its standard error
systemd-cat sh -c 'JOURNAL_STREAM=$(stat -L -c %d:%i /proc/self/fd/2) exec "$@"' sh "$1" \
    --config /run/test/empty.conf --set node.runtime-dir=/run/test --set node.worker-socket=$SEQSYNC_SOCKET &
soon test -S $SEQSYNC_SOCKET

export SEQSYNC_JOB=doomed WORLD_SIZE=2
RANK=1 LOCAL_RANK=1 "$2" 5 exit 1 2 &
RANK=0 LOCAL_RANK=0 "$2" 5 exit 1 2 || true
soon logged "has ended after step 1" SEQSYNC_JOB=doomed SEQSYNC_RANK=1 PRIORITY=4
logged "is formed with 2 ranks" SEQSYNC_JOB=doomed PRIORITY=6
[ "$(journalctl -F SEQSYNC_RANK)" = 1 ]
[ "$(logged "is formed" | wc -l)" = 1 ]
soon logged "workers at" PRIORITY=5
