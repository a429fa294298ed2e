#!/bin/bash
# Tests the packages of build/packages/ in containers with real systemd. Needs root.
#
#   run.sh FOLDER node      one node: install, run jobs directly and under Slurm, upgrade, remove, purge
#   run.sh FOLDER cluster   three nodes, set up with the commands of docs/cluster/operations.md; a stopped
#                           worker and a blocked port
#   run.sh FOLDER restarts  two nodes, whose daemons restart 20 times under a DDP script; $PYTHON has PyTorch
#                           and seqsync
#
# make-root prepares FOLDER. `deploy/test package` does all of this.
# shellcheck disable=SC2016 # the shell in the container expands these
set -euo pipefail
umask 022

here=$(cd "$(dirname "$0")" && pwd)
top=${here%/tests/package}
root=$(realpath "$1")/root
# shellcheck source=tests/package/containers.sh disable=SC1091
. "$here/containers.sh"

if [ $# -eq 2 ]; then
    work=$(mktemp -d -t seqsync-package.XXXXXX)
    trap 'jobs -rp | xargs -r kill -KILL; await 30 remove_cgroups; rm -r "$work"' EXIT
    setpriv --pdeathsig KILL unshare --mount --net --pid --kill-child --mount-proc "$0" "$@" "$work" &
    wait $!
    exit
fi
work=$3
mount -t tmpfs tmpfs "$work"

train='seqsync-trainer --synthetic --size 32x32 --frames 4 --width 32 --layers 1 --heads 2 --no-evaluation --quiet'
endless="$train --steps 1000000 --out endless"

step() { printf '== %s [%d s]\n' "$*" "$SECONDS"; }

show_logs() {
    local node
    for node in "${!init[@]}"; do
        echo "-- $node"
        on "$node" 'journalctl -q -n 8 -o cat -u seqsyncd -u "rank*" -u "slurm*"' || true
    done
    cat "$work/failure"
}
trap '[ $? -eq 0 ] || show_logs' EXIT
set -E
trap 'echo "FAILED: line $LINENO, from line ${BASH_LINENO[*]}: $BASH_COMMAND" >>"$work/failure"' ERR

# start NODE: a container with the package files in /root, and the users alice and bob.
start() {
    boot "$1"
    cp "$top"/build/packages/*.deb "$work/$1/root"
    printf '%s\n' 'APT::Get::Assume-Yes "true";' 'APT::Sandbox::User "root";' 'Dpkg::Use-Pty "false";' \
        >"$work/$1/etc/apt/apt.conf.d/test"
    on "$1" 'useradd -m -s /bin/bash -u 2001 alice; useradd -m -s /bin/bash -u 2002 bob'
}

# answers USER NODE STATUS COMMAND FILTER: the command exits with STATUS, and jq finds FILTER true of its JSON.
answers() {
    local json status=0
    json=$(as "$1" "$2" "$4 --json") || status=$?
    echo "$4 on $2 exited with $status: $json"
    [ "$status" -eq "$3" ] && [ "$(jq "$5" <<<"$json")" = true ]
}

# prints USER NODE COMMAND PATTERN: a line of the output matches, whatever the exit status.
prints() {
    local text
    text=$(as "$1" "$2" "$3" 2>&1) || true
    echo "$text"
    grep -qE -- "$4" <<<"$text"
}

# start_rank NODE JOB RANK WORLD_SIZE COMMAND: one of alice's workers, as the unit rankRANK.
start_rank() {
    on "$1" "systemctl reset-failed; systemd-run -q --unit rank$3 --uid alice --working-directory /home/alice \
        -E SEQSYNC_JOB=$2 -E RANK=$3 -E WORLD_SIZE=$4 -E OMP_NUM_THREADS=1 --nice 10 $5"
}

job_step() { on "$1" 'seqctl jobs --json' | jq -e --arg name "$2" '.jobs[] | select(.name == $name) | .step'; }

# advances NODE JOB: the job completes more steps.
advances() {
    await 60 job_step "$1" "$2"
    await 60 answers root "$1" 0 'seqctl jobs' \
        "any(.jobs[]; .name == \"$2\" and .state == \"running\" and .step > $(cat "$work/last") + 10)"
}

# same_losses SUMMARY SUMMARY: two runs of five steps agree.
same_losses() {
    jq -c .distributed_loss "$@"
    jq -e -s 'map(.distributed_loss) | transpose | length == 5 and all(.[0] > 0 and (.[0] / .[1] - 1 | fabs) < 1e-4)' "$@"
}

# ---- one node ----

check_install() {
    step "install"
    on solo 'apt-get -qq install ./*.deb; usermod -aG seqsync-users alice'
    on solo 'systemctl is-enabled seqsyncd; systemctl is-active seqsyncd; seqsyncd --check-config; seqctl status'
    on solo 'test "$(ps -o user= -C seqsyncd)" = seqsync; test "$(stat -c %U:%a /etc/seqsync/keys)" = seqsync:700'
    on solo 'grep -x 0 /proc/sys/net/ipv4/tcp_slow_start_after_idle'

    step "a member of seqsync-users runs a job, and another user cannot"
    as alice solo "$train --steps 5 --out alone"
    as alice solo "export SEQSYNC_JOB=first WORLD_SIZE=2; RANK=1 $train --steps 5 --out two &
        RANK=0 $train --steps 5 --out two; wait \$!"
    same_losses "$work"/solo/home/alice/{alone,two}/summary.json
    await 0 prints bob solo "$train --steps 5 --out refused || echo status \$?" '^status 77$'

    step "the development files build a program"
    local flags
    read -ra flags < <(PKG_CONFIG_LIBDIR=$(echo "$work"/solo/usr/lib/*/pkgconfig) \
        pkg-config --cflags --libs seqsync seqsync-attention)
    cc "$top/tests/consumer/consumer.c" "${flags[@]}" -o "$work/solo/usr/local/bin/consumer"
    as alice solo consumer
}

check_slurm() {
    step "srun"
    cp "$here/slurm.conf" "$work/solo/etc/slurm"
    on solo 'ip address add 127.0.0.2/8 dev lo; echo 127.0.0.2 solo >>/etc/hosts
        systemctl start munge slurmctld slurmd'
    await 60 prints alice solo 'sinfo -h -o %T' '^idle$'
    as alice solo "srun -n 2 $train --steps 5 --out slurm"
    same_losses "$work"/solo/home/alice/{alone,slurm}/summary.json

    as alice solo "sbatch -n 2 -J 'long run' --wrap 'srun nice $endless'"
    await 60 answers alice solo 0 'seqctl jobs' 'any(.jobs[]; .state == "running" and .world_size == 2)'
    job=$(as alice solo 'seqctl jobs --json' | jq -r '.jobs[] | select(.state == "running") | .name')

    step "users outside seqsync-admin see their own jobs, with Slurm's name"
    await 10 answers alice solo 0 'seqctl jobs' 'any(.jobs[]; .state == "running" and .slurm_job_name == "long run")'
    await 10 prints alice solo 'seqctl jobs' 'alice.*long run|long run.*alice'
    on solo 'usermod -aG seqsync-users bob'
    await 10 answers bob solo 0 'seqctl jobs' '.jobs == []'
    await 10 prints root solo "journalctl -q SEQSYNC_JOB=$job" seqsyncd
}

# The next version is this one with a higher number and a changed configuration file.
make_next_version() {
    local deb version
    mkdir "$work/solo/root/next"
    for deb in "$top"/build/packages/*.deb; do
        version=$(dpkg-deb -f "$deb" Version)
        dpkg-deb -R "$deb" "$work/next"
        sed -i "s/$version/&.1/g" "$work/next/DEBIAN/control"
        [ ! -d "$work/next/etc/seqsync" ] || echo '# next version' >>"$work/next/etc/seqsync/seqsync.conf"
        dpkg-deb -Znone -b "$work/next" "$work/solo/root/next"
        rm -r "$work/next"
    done
}

check_upgrade() {
    step "an upgrade keeps the running job, the settings and the key"
    make_next_version
    on solo 'seqsyncd --init-cluster cluster solo=127.0.0.1; seqsyncd --install-node cluster/solo.node
        printf "[metrics]\nlisten = 127.0.0.1:9740\n" >/etc/seqsync/seqsync.conf.d/60-own.conf
        sha256sum /etc/seqsync/keys/* /etc/seqsync/seqsync.conf.d/* >sums; pidof seqsyncd >pid'
    on solo 'apt-get -qq install ./next/*.deb | tee said; grep -q "systemctl restart seqsyncd" said'
    on solo 'sha256sum -c sums; grep -x "# next version" /etc/seqsync/seqsync.conf; pidof seqsyncd | cmp - pid'
    advances solo "$job"
    as alice solo 'scancel --me'
    await 60 answers root solo 0 'seqctl status' '.workers == 0'
    on solo 'systemctl restart seqsyncd
        test "$(readlink "/proc/$(pidof seqsyncd)/exe")" = /usr/sbin/seqsyncd'
    await 60 prints root solo 'exec 3<>/dev/tcp/127.0.0.1/9740; printf "GET /metrics HTTP/1.0\r\n\r\n" >&3; cat <&3' \
        '^seqsync_build_info'
    as alice solo "$train --steps 5 --out upgraded"
    same_losses "$work"/solo/home/alice/{alone,upgraded}/summary.json
}

check_purge() {
    local packages='seqsyncd seqsync-tools libseqsync0 libseqsync-dev' left
    step "removal stops the service and keeps the settings and the key"
    on solo "apt-get -qq remove $packages; sha256sum -c sums; ! pidof seqsyncd"
    step "a purge leaves nothing"
    on solo "apt-get -qq purge seqsyncd; rm -r ./*.deb next"
    left=$(on solo 'find / /run -xdev \( -iname "*seqsync*" -o -name "*seqctl*" \)
        { getent passwd; getent group; systemctl list-units --all; dpkg -l; } | sed -n /seqsync/p')
    [ -z "$left" ] || fail "left after the purge: $left"
}

test_node() {
    start solo
    check_install
    check_slurm
    check_upgrade
    check_purge
}

# ---- three nodes ----

nodes=(node-a node-b node-c)

# documented TEXT: the first shell block of docs/cluster/operations.md that contains TEXT.
documented() {
    awk -v text="$1" '/^ *```/ { if (inside && index(block, text)) { printf "%s", block; found = 1; exit }
                                 inside = /```sh/; block = ""; next }
                      { block = block $0 "\n" }
                      END { exit !found }' "$top/docs/cluster/operations.md" || fail "docs/cluster/operations.md has no commands with $1"
}

# Only the node's name and the user's name are replaced. The copy stands for the operator's scp.
set_up_cluster() {
    local init_cluster install_node add_user node i
    init_cluster=$(documented --init-cluster)
    install_node=$(documented --install-node)
    add_user=$(documented usermod)
    [ "$(wc -l <<<"$init_cluster")" -eq 1 ] || fail "the cluster needs more than one command: $init_cluster"
    [ "$(wc -l <<<"$install_node")" -le 3 ] || fail "a node needs more than three commands: $install_node"

    step "set up three nodes"
    for i in 0 1 2; do
        start "${nodes[i]}"
        connect "${nodes[i]}" "10.0.0.$((i + 1))"
    done
    on node-a 'apt-get -qq install ./*.deb'
    on node-a "$init_cluster"
    for node in "${nodes[@]}"; do
        cp -p "$work/node-a/root/cluster/$node.node" "$work/$node/root"
        on "$node" "${install_node//node-a/$node}"
        on "$node" "${add_user//USER/alice}"
    done
    await_health
}

# The findings about BLAS and memory depend on the machine.
doctor_is_content() {
    { on "$1" 'seqctl doctor --json' || true; } | tee -a /dev/stderr | jq -e -n 'input.findings |
        map(select(.check != "blas" and .check != "memory")) | all(.result == "ok") and
        ["config", "keys", "versions", "control-ports", "data-ports", "pid-namespace"] - map(.check) == []'
}

check_doctor() {
    local node
    step "every node has keys, and seqctl doctor finds no fault"
    for node in "${nodes[@]}"; do
        await 0 prints root "$node" 'seqsyncd --check-config' '3 members, with keys'
        await 60 doctor_is_content "$node"
    done
}

await_health() {
    local node
    for node in "${nodes[@]}"; do
        await 60 answers alice "$node" 0 'seqctl status' '.health == "ok" and .nodes_up == 3'
    done
}

check_cluster_job() {
    local i trial
    step "the documented job on three nodes"
    trial=$(documented SEQSYNC_JOB=demo)
    trial=seqsync-trainer${trial#*seqsync-trainer}
    for i in 1 2; do
        start_rank "${nodes[i]}" demo "$i" 3 "$trial"
    done
    as alice node-a "$(documented SEQSYNC_JOB=demo)"
    for i in 1 2; do
        await 60 prints root "${nodes[i]}" "systemctl is-active rank$i" '^inactive$'
    done
    step "a job on three nodes has the losses of one worker"
    as alice node-a "$train --steps 5 --out alone"
    for i in 1 2; do
        start_rank "${nodes[i]}" short "$i" 3 "$train --steps 5 --out three"
    done
    as alice node-a "SEQSYNC_JOB=short RANK=0 WORLD_SIZE=3 $train --steps 5 --out three"
    same_losses "$work"/node-a/home/alice/{alone,three}/summary.json
    for i in 1 2; do
        await 60 prints root "${nodes[i]}" "systemctl is-active rank$i" '^inactive$'
    done
}

# The deadlines are far below the job's own timeout of 5 minutes. The steps print the times.
check_stopped_worker() {
    local node i
    step "start a long job"
    for i in 0 1 2; do
        start_rank "${nodes[i]}" long "$i" 3 "$endless"
    done
    advances node-a long

    step "stop the worker of rank 1"
    on node-b 'systemctl kill -s STOP rank1'
    for node in "${nodes[@]}"; do
        await 60 answers alice "$node" 1 'seqctl status' \
            'any(.problems[]; .code == "JOB_STALLED" and (.text | test("long.*rank 1\\b")))'
        await 10 prints alice "$node" 'seqctl jobs' 'long.*stalled'
        grep -E 'rank 1\b' "$work/last" || fail "seqctl jobs on $node does not name rank 1: $(cat "$work/last")"
    done
    step "all nodes show the stall; let the worker continue"
    on node-b 'systemctl kill -s CONT rank1'
    await_health
    advances node-a long

    step "the journal names the job and the rank of a killed worker"
    on node-c 'systemctl kill -s KILL rank2'
    await 60 prints root node-c 'journalctl -q SEQSYNC_JOB=long SEQSYNC_RANK=2' 'seqsyncd'
    for node in "${nodes[@]}"; do
        await 60 answers alice "$node" 0 'seqctl status' '.workers == 0'
    done
}

check_blocked_port() {
    local node
    step "block the data port of node-b"
    on node-b 'nft "add table inet test; add chain inet test input { type filter hook input priority 0; };
        add rule inet test input tcp dport 7401 drop"'
    for node in node-a node-c; do
        await 60 answers alice "$node" 1 'seqctl status' \
            'any(.problems[]; .code == "DATA_PORT_UNREACHABLE" and (.text | test("node-b") and test("7401")))'
    done
    step "its peers show the port; open it again"
    await 10 prints root node-a 'seqctl doctor' '^(WARN|CRITICAL) +data-ports .*7401'
    on node-b 'nft delete table inet test'
    await_health
}

test_cluster() {
    set_up_cluster
    check_stopped_worker
    check_doctor
    check_blocked_port
    check_cluster_job
}

# start_training ROUND: runs train.py on two ranks of each node. The containers have no PyTorch, so the
# ranks have this machine's files, and the network and the daemon of their container.
start_training() {
    local rank container
    ranks=()
    for rank in 0 1 2 3; do
        container=${init[${nodes[rank / 2]}]}
        RANK=$rank WORLD_SIZE=4 MASTER_ADDR=10.0.0.1 MASTER_PORT=29500 GLOO_SOCKET_IFNAME=eth0 OMP_NUM_THREADS=1 \
            SEQSYNC_SOCKET=/proc/$container/root/run/seqsync/seqsync.sock \
            nsenter -t "$container" --net --uts timeout 900 "$PYTHON" "$here/train.py" "$work" "$1" &
        ranks+=($!)
    done
}

await_training() {
    local rank
    for rank in "${ranks[@]}"; do
        wait "$rank"
    done
}

await_step() {
    rm -f "$work/stepped"
    await 180 test -e "$work/stepped"
}

test_restarts() {
    local node i
    step "set up two nodes"
    for i in 0 1; do
        start "${nodes[i]}"
        connect "${nodes[i]}" "10.0.0.$((i + 1))"
        on "${nodes[i]}" 'apt-get -qq install ./seqsyncd_*.deb ./seqsync-tools_*.deb ./libseqsync0_*.deb'
    done
    on node-a 'seqsyncd --init-cluster cluster node-a=10.0.0.1 node-b=10.0.0.2'
    for node in node-a node-b; do
        cp -p "$work/node-a/root/cluster/$node.node" "$work/$node/root"
        on "$node" "seqsyncd --install-node $node.node; systemctl restart seqsyncd"
    done

    step "restart either daemon 20 times during a split run"
    SEQSYNC_SPLIT=2 start_training first
    await_step
    RANDOM=1
    for i in $(seq 20); do
        [ $((i % 4)) -eq 0 ] || await_step # the others may come while the ranks reconnect
        sleep "0.$((RANDOM % 1000))"
        on "${nodes[RANDOM % 2]}" 'systemctl restart seqsyncd'
    done
    await_step
    on node-b 'seqctl jobs'
    touch "$work/stop"
    await_training

    step "the plain run has the same weights"
    start_training second
    await_training
}

"test_$2"
step "passed"
