# Shell functions that the fetch-* scripts source. They extract files from Debian packages into
# .cache/ without installing the packages. Messages go to standard error, prefixed with $0's name.

top=$(cd "$(dirname "$0")/.." && pwd)
cache=${SEQSYNC_CACHE-$top/.cache}

say() { printf '%s: %s\n' "$(basename "$0")" "$*" >&2; }
fail() {
    printf 'error: %s\n' "$1" >&2
    [ $# -lt 2 ] || printf '  %s\n' "${@:2}" >&2
    exit 1
}

# cached NAME: its path in the folder for what has been fetched, which is made.
cached() {
    mkdir -p "$cache"
    echo "$cache/$1"
}

# is_good FILE SHA256
is_good() { [ -f "$1" ] && echo "$2  $1" | sha256sum --check --status; }

# done_before FILE SHA256: true, having said where it is from and printed its path, if it is there.
done_before() {
    is_good "$1" "$2" || return
    say "$1 is there"
    [ ! -f "$1.origin" ] || say "$(cat "$1.origin")"
    echo "$1"
}

# A download needs no root, but package lists, which a fresh machine may lack.
apt_download() { apt-get -o Acquire::Retries=3 -o APT::Sandbox::User= -qq download "$@" >&2; }
download() {
    apt_download "$@" 2>/dev/null && return
    if [ "$(id -u)" -eq 0 ]; then
        apt-get -qq update >&2 || true
    elif command -v sudo >/dev/null; then
        sudo apt-get -qq update >&2 || true
    fi
    apt_download "$@" || fail "cannot download from Debian: $*" \
        "is there a network, and a deb line for main in /etc/apt/sources.list?"
}

# keep FILE PLACE COPYRIGHT ORIGIN: moves a file to its place, with where it is from, and prints that place.
keep() {
    cp "$3" "$2.copyright"
    echo "$4" >"$2.origin"
    mv "$1" "$2"
    say "$4"
    echo "$2"
}
