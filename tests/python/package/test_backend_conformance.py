"""Runs torch.testing._internal.distributed.distributed_test on two daemons."""

import collections

import pytest
from support.versions import has, needs

from package import backend_ranks


@pytest.mark.prerelease
@needs("torch", "2.7", 'the backend "seqsync"')
@pytest.mark.slow
def test_conformance(capsys):
    passed, failed, skipped = [], {}, collections.Counter()
    with backend_ranks.start("package.backend_suite", BACKEND="seqsync", WORLD_SIZE="4") as ranks:
        for name, size, reason, borrowed in ranks.query("tests"):
            if reason:
                skipped[reason] += 1
                continue
            codes, output = ranks.run("run", [rank // 2 % 2 for rank in range(size)], name)
            if set(codes) == {0}:
                passed.append(borrowed)
            elif set(codes) == {backend_ranks.SKIPPED}:
                skipped[output.splitlines()[-1]] += 1
            else:
                failed[name] = f"{name}: exit codes {codes}\n{output}"
    with capsys.disabled():
        print(f"\n{len(passed)} passed, {sum(passed)} of them written for Gloo or MPI only")
        for reason, count in skipped.most_common():
            print(f"{count:5} skipped: {reason}")
    assert not failed, "\n".join(failed.values())
    assert len(passed) >= (111 if has("torch", "2.16") else 79)
