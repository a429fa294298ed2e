#!/bin/bash
# The set-up commands of seqsyncd.
#
#     test_setup.sh files   SEQSYNCD              node files and key files
#     test_setup.sh service SEQSYNCD SYSCONFDIR   the service's view, in a mount namespace
set -euo pipefail
daemon=$2
sysconfdir=${3-}

# expect STATUS TEXT COMMAND...
expect() {
    local wanted=$1 text=$2 status=0 out
    shift 2
    out=$("$@" 2>&1) || status=$?
    if [[ $status != "$wanted" || $out != *"$text"* || $out == *$'\e'* ]]; then
        printf 'line %s: expected status %s and "%s", got %s:\n%q\n' "${BASH_LINENO[0]}" "$wanted" "$text" \
            "$status" "$out" >&2
        exit 1
    fi
}

test_files() {
    local install=("$daemon" --config etc/seqsync.conf --install-node) key secret form
    umask 077
    expect 0 '(2 with a new key)' "$daemon" --init-cluster c a=127.0.0.1 b=127.0.0.2:7500
    expect 0 '700 600' xargs <<<"$(stat -c %a c c/a.node)"
    key=$("$daemon" --pubkey c/a.node)
    expect 0 "member = a tcp://127.0.0.1:7400 $key" cat c/b.node
    expect 0 'fine; a, 2 members, with keys' "${install[@]}" - <c/a.node
    expect 0 '600 755 644' xargs <<<"$(stat -c %a etc/keys/node.key etc/*.d etc/*.d/50-cluster.conf)"
    secret=$(cat etc/keys/node.key)
    expect 1 '' grep -F -- "$secret" etc/*.d/50-cluster.conf c/b.node

    # A larger cluster keeps the keys, so installing needs no --force.
    expect 0 '(2 with a new key)' "$daemon" --init-cluster c a=127.0.0.1 b=127.0.0.2 c=::1 localhost \
        --set peers.bulk-stripes=2
    expect 0 'member = c tcp://[::1]:7400 ' cat c/a.node
    expect 0 'member = localhost tcp://localhost:7400 ' cat c/a.node
    iconv -t UTF-16 c/a.node >wide.node
    expect 66 'iconv -f UTF-16 -t UTF-8' "${install[@]}" wide.node
    sed -e '1s/^/\xef\xbb\xbf/' -e 's/$/\r/' c/a.node >mailed.node
    expect 0 'fine; a, 4 members' "${install[@]}" mailed.node
    expect 0 'bulk-stripes = 2' "$daemon" --config etc/seqsync.conf --dump-config

    expect 73 '--force' "${install[@]}" c/b.node
    head -n 6 c/b.node >cut.node
    expect 78 'not a complete node file' "${install[@]}" cut.node --force
    sed 's/^name = b/name = a/' c/b.node >renamed.node
    expect 78 'not that of a' "${install[@]}" renamed.node --force
    expect 66 'line 1' "${install[@]}" /dev/zero
    expect 0 "$key" "$daemon" --pubkey etc/keys/node.key
    echo '# mine' >etc/seqsync.conf.d/50-cluster.conf
    expect 73 'is not from --install-node' "${install[@]}" c/a.node
    expect 0 'fine; b, 4 members' "${install[@]}" c/b.node --force

    expect 0 'SEQSYNC_TIMEOUTS_STPE in the environment matches no key' env SEQSYNC_TIMEOUTS_STPE=1h \
        "$daemon" --config etc/seqsync.conf --check-config
    expect 1 '' grep warning <<<"$(SEQSYNC_TIMEOUT_MS=1 SEQSYNC_LOG=debug SEQSYNC_LOG_LEVEL=info \
        "$daemon" --config etc/seqsync.conf --check-config 2>&1)"

    expect 64 'needs a directory' "$daemon" --init-cluster a=10.0.0.1 b=10.0.0.2
    expect 78 'a is there twice' "$daemon" --init-cluster bad a=10.0.0.1 a=10.0.0.2
    expect 78 'bulk endpoint of a' "$daemon" --init-cluster bad a=h:7400 b=h:7401
    expect 78 'bad name' "$daemon" --init-cluster bad ../a=10.0.0.1
    expect 78 'a node is NAME' "$daemon" --init-cluster bad a,b
    expect 78 'did you mean' "$daemon" --init-cluster bad a b --set peers.bulk-stripe=2
    expect 1 '' test -e bad

    for form in '%s' '\xef\xbb\xbf%s\r\n' '\n  "%s"  \n' '# node a\r%s # secret\r' '%s\0 anything'; do
        # shellcheck disable=SC2059
        printf "$form" "$secret" >key
        expect 0 "$key" "$daemon" --pubkey key
    done
    iconv -t UTF-16 <<<"$secret" >key
    expect 66 'iconv -f UTF-16 -t UTF-8' "$daemon" --pubkey key
    printf '[log]\nlevel = debug\n' | iconv -t UTF-16 >wide.conf
    expect 78 'iconv -f UTF-16 -t UTF-8' "$daemon" --check-config --config wide.conf
    printf '# M\xfcller, in Latin-1\r\n  [Log]\r\n  Level = "debug" ; f\xfcr Tests\r\n' >latin.conf
    expect 0 'level = debug' "$daemon" --dump-config --config latin.conf
    echo "${secret:1}" >key
    expect 66 'holds no key' "$daemon" --pubkey key
    mkfifo pipe
    expect 66 'device or pipe' "$daemon" --pubkey pipe
    expect 78 'device or pipe' "$daemon" --check-config --config pipe
    expect 78 'device or pipe' "$daemon" --check-config --config /dev/zero

    printf '[node]\nstate-dir = /a\e[2J\n' >escape.conf
    expect 0 '/a\x1b[2J' "$daemon" --config escape.conf --dump-config
    expect 78 '/k\x1b[2J' "$daemon" --config etc/seqsync.conf --check-config -s $'security.secret-key-file=/k\e[2J'
    expect 78 '"\x1b[2J"' "$daemon" --config escape.conf --check-config -s $'node.\e[2J=1'
}

# What seqctl and doctor tell users who lack a group.
test_groups() {
    local user=(setpriv --reuid 64999 --regid 64999) ctl=(/etc/seqctl --admin /etc/run/admin.sock)
    cp "$(dirname "$daemon")/../client/ctl/seqctl" /etc/seqctl
    : >empty.conf
    coproc "$daemon" -c empty.conf -s node.runtime-dir=/etc/run -s security.worker-group=seqsync-users \
        -s security.admin-group=other-users --exit-with-fd 0 2>&1
    local pid=$! input=${COPROC[1]}
    timeout 20 grep -q 'workers at' <&"${COPROC[0]}"
    expect 77 'group seqsync-users for your own jobs or other-users' "${user[@]}" --clear-groups "${ctl[@]}" jobs
    expect 77 'join group other-users and' "${user[@]}" --groups 64902 "${ctl[@]}" status
    expect 0 '' "${user[@]}" --groups 64902 "${ctl[@]}" jobs
    exec {input}>&-
    wait "$pid" || true
}

test_service() {
    local dir=$sysconfdir/seqsync check=("$daemon" --check-config)
    mkdir layer
    if ! { mount -t tmpfs none layer && mkdir layer/upper layer/work &&
        mount -t overlay none -o "lowerdir=/etc,upperdir=$PWD/layer/upper,workdir=$PWD/layer/work" /etc &&
        { [[ $sysconfdir == /etc ]] || mount -t tmpfs -o mode=755 none "$sysconfdir"; }; }; then
        echo "skipped: cannot mount over /etc and $sysconfdir"
        exit 77
    fi
    umask 022
    rm -rf /etc/seqsync /etc/default/seqsync
    sed -i '/^seqsync/d' /etc/passwd /etc/group
    echo 'seqsync:x:64901:64901::/:/bin/false' >>/etc/passwd
    printf '%s\n' seqsync:x:64901: seqsync-users:x:64902:seqsync other-users:x:64903: >>/etc/group
    "$daemon" --init-cluster c a=127.0.0.1 b=127.0.0.2

    expect 0 "$dir/seqsync.conf: fine; a, 2 members" "$daemon" --install-node c/a.node
    expect 0 'seqsync seqsync' xargs <<<"$(stat -c %U "$dir/keys" "$dir/keys/node.key")"

    chown root "$dir/keys/node.key"
    expect 78 "try: chown seqsync $dir/keys/node.key" "${check[@]}"
    cp -r "$dir" staged
    expect 0 'the service could not use this file' "${check[@]}" --config staged/seqsync.conf
    chown seqsync "$dir/keys/node.key"
    chown root "$dir/keys"
    expect 78 "user seqsync may not enter $dir/keys (owner root, mode 0700)" "${check[@]}"
    chown seqsync "$dir/keys"
    chmod 600 "$dir/seqsync.conf.d/50-cluster.conf"
    expect 78 "try: chmod a+rX $dir/seqsync.conf.d/50-cluster.conf" "${check[@]}" --config "$dir/seqsync.conf"
    chmod 644 "$dir/seqsync.conf.d/50-cluster.conf"
    chmod 750 "$dir/seqsync.conf.d"
    expect 78 "try: chmod a+rX $dir/seqsync.conf.d" "${check[@]}"
    chmod 755 "$dir/seqsync.conf.d"

    cp "$daemon" /etc/seqsyncd # where another user can run it
    expect 78 'try: run this command as root' setpriv --reuid 64999 --regid 64999 --clear-groups \
        /etc/seqsyncd --check-config
    mount -t tmpfs -o mode=755 none /var/tmp
    install -o seqsync -m 600 "$dir/keys/node.key" /var/tmp/key
    expect 78 'the service cannot see /var/tmp/key' /etc/seqsyncd --check-config -s security.secret-key-file=/var/tmp/key
    umount /var/tmp
    expect 0 'try: usermod -aG other-users seqsync' "${check[@]}" -s security.worker-group=other-users
    expect 0 'SEQSYNC_LOG_LEVEL comes from this shell' env SEQSYNC_LOG_LEVEL=debug "${check[@]}"

    install -D -m 600 /dev/null /etc/default/seqsync
    echo 'SEQSYNC_NODE_NAME="b"' >/etc/default/seqsync
    expect 78 'does not belong to this node' "${check[@]}"
    expect 0 'SEQSYNC_NODE_NAME in /etc/default/seqsync' "$daemon" --dump-config
    echo 'SEQSYNC_TIMEOUTS_STPE=1h' >/etc/default/seqsync
    expect 0 'SEQSYNC_TIMEOUTS_STPE in /etc/default/seqsync matches no key' "${check[@]}"
    rm /etc/default/seqsync
    test_groups

    "$daemon" --init-cluster c a=192.0.2.1 b=192.0.2.2
    rm "$dir/keys/node.key" "$dir/seqsync.conf.d/50-cluster.conf"
    expect 78 "probably another node's file" "$daemon" --install-node c/b.node --force
    expect 0 '' test -z "$(find "$dir/keys" "$dir/seqsync.conf.d" -type f)"
    expect 64 'only --set peers.listen' "$daemon" --install-node c/a.node -s log.level=debug
    expect 0 'fine; a' "$daemon" --install-node c/a.node -s 'peers.listen=*'
    expect 78 'a at tcp://192.0.2.1:7400' "$daemon" --install-node c/a.node
    expect 0 'fine; a' "${check[@]}"
    printf '[peers]\nlisten = *\n' >"$dir/seqsync.conf.d/60-listen.conf"
    expect 0 'fine; a' "$daemon" --install-node c/a.node
    if [[ $sysconfdir != /etc ]]; then
        install -D /dev/null /etc/seqsync/seqsync.conf
        expect 0 '/etc/seqsync/seqsync.conf is ignored' "${check[@]}" -s 'peers.listen=*'
    fi
}

if [[ $1 == inside ]]; then
    ip link set lo up
    test_service
    exit
fi
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
script=$(realpath "$0")
cd "$work"
if [[ $1 == files ]]; then
    test_files
elif unshare --mount --net true; then
    unshare --mount --net bash "$script" inside "$daemon" "$sysconfdir"
else
    echo 'skipped: no mount and network namespaces'
    exit 77
fi
