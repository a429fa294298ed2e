"""Ranks that each have a container, as under `srun apptainer exec`, still know their node."""

import os
import subprocess
import sys

import pytest
from support.processes import finish

BODY = """
    session = Session("a", store=Files())
    say(large_total(session), session.query("session_node", session))
"""
# Hides the host's temporary directory, as apptainer's --contain does.
CONTAINED = 'mount -t tmpfs none "$TMPDIR" && exec "$@"'


def run_in_containers(place, nodes, *prefix):
    if os.getuid() != 0 or subprocess.run(["unshare", "--mount", "true"]).returncode != 0:
        pytest.skip("containers need root and mount namespaces")
    command = "unshare", "--mount", *prefix, sys.executable, place.script(BODY)
    ranks = [
        place.start(*command, RANK=rank, GROUP_RANK=node, WORLD_SIZE=len(nodes))
        for rank, node in enumerate(nodes)
    ]
    return [finish(rank) for rank in ranks]


def test_containers_with_one_temporary_directory_are_one_node(place):
    nodes = [0, 0, 1, 1]
    assert run_in_containers(place, nodes) == [(f"4 {node}\n", "") for node in nodes]


def test_containers_that_share_no_directory_draw_one_warning(place):
    first, second = run_in_containers(place, [0, 0], "sh", "-c", CONTAINED, "sh")
    assert first[0] == "2 0\n" and "ranks on one host count as several nodes" in first[1]
    assert second == ("2 1\n", "")
