#!/bin/sh
# Fails if a file includes what its folder may not: the table of daemon/README.md, and that the
# libraries, seqctl and the trainer see nothing of the daemon.
#
#     includes.sh SOURCE_TREE
set -eu
cd "$1"
wrong=0

# includes FOLDER ALLOWED: each include of the project in FOLDER matches the pattern ALLOWED.
includes()
{
    found=$(find "$1" -name '*.[ch]' -exec grep -HnE '^ *# *include +("|<seqsync/)' {} + | sort)
    if [ -z "$found" ]; then
        echo "includes: nothing in $1; wrong path?" >&2
        exit 2
    fi
    foreign=$(echo "$found" | grep -Ev "include +[\"<]($2)[\">]" || true)
    if [ -n "$foreign" ]; then
        echo "includes: $1 must not include:" >&2
        echo "$foreign" | sed 's/^/    /' >&2
        wrong=1
    fi
}

types='seqsync/types\.h'
status='seqsync/status\.h'
public='seqsync/[a-z]+\.h'
includes include/seqsync "$public"
includes proto "proto/.*|$public"
includes daemon/base 'daemon/base/.*'
includes daemon/plan "daemon/(base|plan)/.*|$types"
includes daemon/core "daemon/(base|core)/.*|$types|$status"
includes daemon/math "daemon/(base|math)/.*|$types"
includes daemon/cluster 'daemon/(base|cluster)/.*|daemon/core/message\.h'
includes daemon/host "daemon/(base|host)/.*|proto/wire\.h|$types"
includes daemon/io "daemon/.*|proto/.*|$public"
includes client/lib "client/lib/.*|example\.h|proto/.*|$public"
includes client/attention "client/attention/.*|$public"
# seqctl plans without a daemon: the planner is pure, and these headers are all that it needs.
includes client/ctl "client/[a-z_]+\.h|client/ctl/.*|proto/.*|daemon/plan/(plan|bound|cost|deal|heads|strategy|temporal|travel)\.h|$public"
includes client/bench "client/[a-z_]+\.h|client/(bench|ctl)/.*|$public"
includes client/trainer "client/[a-z_]+\.h|client/trainer/.*|$public"
exit $wrong
