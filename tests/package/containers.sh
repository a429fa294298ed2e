#!/bin/bash
# Containers with real systemd, for run.sh. The caller sets $root and $work, and runs in mount, PID
# and network namespaces of its own, so that everything ends with it.
# shellcheck disable=SC2154

declare -A init=()

fail() {
    printf 'FAILED: %s\n' "$*" >>"$work/failure"
    exit 1
}

# await SECONDS COMMAND...: repeats the command until it succeeds. Its last output is in $work/last.
await() {
    local deadline=$((SECONDS + $1))
    until "${@:2}" >"$work/last" 2>&1; do
        if [ "$SECONDS" -ge "$deadline" ]; then
            cat "$work/last" >>"$work/failure"
            fail "after $1 s: ${*:2}"
        fi
        sleep 0.2
    done
}

# on NODE SCRIPT: runs a shell script as root in a container.
on() {
    timeout -k 5 180 nsenter -t "${init[$1]}" -a env -i -C /root HOME=/root PATH=/usr/sbin:/usr/bin \
        LANG=C.UTF-8 DEBIAN_FRONTEND=noninteractive bash -e -o pipefail -c "$2" </dev/null
}

# as USER NODE SCRIPT: the same after a login of USER.
as() { on "$2" "runuser -l $1 -c $(printf %q "set -e -o pipefail; $3")"; }

# The cgroups of this process in the hierarchies in which systemd tracks its services.
own_cgroups() {
    local mount
    for mount in $(findmnt -rn -o TARGET -t cgroup -O name=systemd); do
        echo "$mount$(sed -n 's/^[0-9]*:name=systemd://p' /proc/self/cgroup)"
    done
    for mount in $(findmnt -rn -o TARGET -t cgroup2); do
        echo "$mount$(sed -n 's/^0:://p' /proc/self/cgroup)"
    done
}

remove_cgroups() {
    local cgroup
    for cgroup in $(own_cgroups); do
        [ ! -d "$cgroup/${work##*/}" ] || find "$cgroup/${work##*/}" -depth -type d -delete || return 1
    done
}

# boot NODE: starts a container on a writable overlay of $root. Each needs a cgroup of its own:
# otherwise its systemd would take the others' services for its own.
boot() {
    local node=$1 tree=$work/$1 cgroup
    mkdir "$tree" "$tree.upper" "$tree.work"
    mount -t overlay overlay -o "lowerdir=$root,upperdir=$tree.upper,workdir=$tree.work" "$tree"
    echo "$node" >"$tree/etc/hostname"
    (
        for cgroup in $(own_cgroups); do
            mkdir -p "$cgroup/${work##*/}/$node"
            echo 0 >"$cgroup/${work##*/}/$node/cgroup.procs"
        done
        exec systemd-nspawn --quiet -D "$tree" -M "$node" --boot --register=no --keep-unit --private-network \
            --resolv-conf=off --timezone=off --link-journal=no --console=passive
    ) >"$work/$node.console" 2>&1 </dev/null &
    await 60 pgrep -x -P $! systemd
    init[$node]=$(cat "$work/last")
    await 60 on "$node" 'systemctl is-active multi-user.target'
}

# connect NODE ADDRESS: joins a container to the bridge with a veth pair.
connect() {
    ip link show cluster >/dev/null 2>&1 || ip link add cluster up type bridge
    ip link add "$1" up master cluster type veth peer name eth0 netns "${init[$1]}"
    on "$1" "ip address add $2/24 dev eth0; ip link set eth0 up"
}
