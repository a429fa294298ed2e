#!/bin/bash
# Runs the lines of the README's "Your own trainer" and its command for one GPU as they are written, in a
# new environment with the pinned PyTorch.
# It is meant for a new container with python3-venv, and installs packages there.
#
#   readme.sh [WHEEL]     install this wheel instead of running the lines up to pip's
set -euo pipefail

wheel=${1:+$(realpath "$1")}
cd "$(dirname "$0")/../.."
# shellcheck disable=SC2016 # a fence of Markdown
lines=$(sed -n '/^## Your own trainer/,/^```$/p' README.md | sed '1,/^```sh$/d; $d')

# shellcheck disable=SC2016 # likewise
for_one_gpu=$(grep -oP '`\KSEQSYNC_SPLIT=single [^`]*' README.md)

ln -s tests/package/readme_trainer.py train.py
work=$(mktemp -d)
trap 'rm -rf "$work" train.py' EXIT

python3 -m venv "$work/venv"
export PATH=$work/venv/bin:$PATH
pip install --quiet -c tests/python/constraints.txt uv
UV_HTTP_TIMEOUT=${UV_HTTP_TIMEOUT-300} uv pip install --quiet --python "$work/venv" \
    -c tests/python/constraints.txt torch numpy
if [ -n "$wheel" ]; then
    pip install "$wheel"
    lines=$(sed '0,/^pip install/d' <<<"$lines")
fi

export PET_STANDALONE=1 # torchrun takes a free port
timeout --foreground 1h bash -e -x -c "$lines" | tee "$work/output"
grep -q '^SAME' "$work/output"
grep -q '^the last loss is' "$work/output"

timeout --foreground 1h bash -e -x -c "$for_one_gpu" | tee "$work/output"
grep -q '^the last loss is' "$work/output"
