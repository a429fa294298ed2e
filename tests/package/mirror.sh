# Sourced. Sets suite and url to this machine's Debian release and mirror, and exports apt's proxies.

suite=$(sed -n 's/^VERSION_CODENAME=//p' /etc/os-release)
# shellcheck disable=SC2016 # a field of apt
url=$(apt-get indextargets --no-release-info --format '$(REPO_URI)' "Release: $suite" 'Component: main' \
    'Identifier: Packages' | sed -n 1p)
if [ -z "$url" ]; then
    echo "error: apt has no source for the component main of $suite" >&2
    exit 1
fi
eval "$(apt-config shell http_proxy Acquire::http::Proxy https_proxy Acquire::https::Proxy)"
export http_proxy https_proxy
