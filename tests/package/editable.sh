#!/bin/bash
# Checks `pip install -e .` on a copy of the package's sources, with the objects of a finished build.
#
#   tests/package/editable.sh TOOLS BUILD     TOOLS is a virtual environment with pip and scikit-build-core
set -euo pipefail

top=$(cd "$(dirname "$0")/../.." && pwd)
tools=$(realpath "$1")
build=$(realpath "$2")
work=$(mktemp -d)
trap 'rm -rf "$work"' EXIT
unset PYTHONPATH
cd "$work"

mkdir sources
tar -C "$top" -c --exclude _native --exclude __pycache__ \
    CMakeLists.txt LICENSE README.md pyproject.toml client/python/seqsync deploy/man | tar -C sources -x
"$tools/bin/python" -m venv --without-pip venv
PYTHONPATH=$(echo "$tools"/lib/python*/site-packages) venv/bin/python -m pip install --no-deps --no-build-isolation \
    --config-settings "cmake.define.SEQSYNC_WHEEL_FROM=$build" --config-settings build.targets=all -e sources

set -x
# The programs and the libraries are found.
venv/bin/seqsyncd --version
venv/bin/seqctl --help
venv/bin/python -c 'from seqsync import _library; _library.attention()'

# The startup file can import the package.
SEQSYNC_SPLIT=2 venv/bin/python -c 'import sys; assert "seqsync._startup" in sys.modules'

# An edit and a new file take effect at once.
echo 'from seqsync.added import VALUE' >>sources/client/python/seqsync/errors.py
echo 'VALUE = 1' >sources/client/python/seqsync/added.py
venv/bin/python -c 'from seqsync.errors import VALUE'
