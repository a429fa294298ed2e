"""Converts this machine's CPU time to that of an assumed host.

A host is defined by the time that it takes for each launch of a model's plain call. So every side
of a comparison is scaled by one factor, which follows from the plain call of the same model.
"""

from collections.abc import Iterable

from dry_run import costs
from dry_run.operations import Operation

Factors = dict[str, float]  # each host's seconds for one CPU second of this machine


def factors(plain_traces: Iterable[list[Operation]]) -> Factors:
    plain = [each for trace in plain_traces for each in trace]
    launches = sum(each.stream is not None for each in plain)
    of_launch = sum(each.host_seconds for each in plain) / launches
    return {name: seconds / of_launch for name, seconds in costs.HOSTS.items()}


def evenly(step: list[Operation], launch_seconds: float = costs.HOSTS["fast"]) -> list[Operation]:
    """Gives each launch the same time. That leaves out seqsync's Python, and all noise."""
    return [each._replace(host_seconds=launch_seconds) for each in step]
