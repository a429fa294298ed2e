#!/bin/bash
# A build without the optional libraries prints the same tables, and names the package that a feature lacks.
#
#   minimal.sh FOLDER_OF_ITS_PROGRAMS SEQCTL_OF_A_FULL_BUILD
set -euo pipefail

work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
echo '{"tokens": 4096}' >"$work/batch"
plan=(plan --ranks 2 --batch "$work/batch")

# refuses PACKAGE COMMAND ...
refuses() {
    local status=0
    timeout 60 "${@:2}" >"$work/out" 2>&1 || status=$?
    cat "$work/out"
    [ "$status" -ne 0 ] && grep -q "$1 (apt)" "$work/out"
}

tables() { "$1" "${plan[@]}" | sed 's/ *$//; s/planned in .*//'; }

"$1/seqctl" run -- true
tables "$1/seqctl" >"$work/tables"
tables "$2" | diff - "$work/tables"
"$1/seqctl" "${plan[@]}" --image "$work/plan.svg" >/dev/null
refuses libpng-dev "$1/seqctl" "${plan[@]}" --image "$work/plan.png"

touch "$work/conf"
daemon=("$1/seqsyncd" --config "$work/conf" --set "node.runtime-dir=$work" --set "node.state-dir=$work")
refuses libmicrohttpd-dev "${daemon[@]}" --set metrics.listen=127.0.0.1:9400
refuses libcurl4-openssl-dev "${daemon[@]}" --set cluster.etcd=http://127.0.0.1:2379 --set node.name=a \
    --set 'peers.member=a tcp://127.0.0.1:7400'
