"""Limits the memory that SEQSYNC_SPLIT=auto finds, and records the sizes that it then chooses."""

import contextlib
import math
import random
from unittest import mock

import torch

from seqsync.torch._split.model import watched
from seqsync.torch._split.model.meetings import Meetings
from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.prediction import room
from seqsync.torch._split.prediction.demand import Demand
from seqsync.torch._split.prediction.limits import Limits
from seqsync.torch._split.reporting.training import training
from support.split.jobs import compare


@contextlib.contextmanager
def chosen_sizes():
    """Yields a list with the size of the groups of each training call. It is 1 without turns."""
    sizes = []
    original = WatchedModel.count_call

    def count_call(model, module, plan):
        if torch.is_grad_enabled():
            sizes.append(len(plan.sizes) if plan.owners else 1)
        original(model, module, plan)

    with mock.patch.object(WatchedModel, "count_call", count_call):
        yield sizes


@contextlib.contextmanager
def routes_of_calls():
    """Yields a list with a letter for each training call. See Note [Looking ahead]."""
    routes = []
    have_all_come, count_call = Meetings.have_all_come, WatchedModel.count_call
    has_met = False

    def meet(meetings):
        nonlocal has_met
        has_met = True
        return have_all_come(meetings)

    def count(model, module, plan):
        nonlocal has_met
        if torch.is_grad_enabled():
            routes.append("T" if plan.owners else "m" if has_met else ".")
        has_met = False
        count_call(model, module, plan)

    with mock.patch.object(Meetings, "have_all_come", meet):
        with mock.patch.object(WatchedModel, "count_call", count):
            yield routes


@contextlib.contextmanager
def drawn_memory():
    """Draws the free memory for each batch, from too little for its turn to more than it needs."""
    original = Limits.nearest
    needed = 0

    def nearest(limits, *arguments):
        nonlocal needed
        found = original(limits, *arguments)
        if found.demand and found.is_in_reach:
            needed = found.demand.bytes_of_whole(found.tokens, 1, False)
        return found

    def free_bytes(device):
        share = random.Random(training.batches).choice([0.2, 1.4, 1.4, 4])
        return sum(watched.missing_gradients(device).values()) + share * needed

    with mock.patch.object(Limits, "nearest", nearest):
        with mock.patch.object(room, "free_bytes", free_bytes):
            yield


def nothing_fits_whole():
    """Every batch of a usual length then needs a turn, for which two ranks are enough."""
    return mock.patch.object(Demand, "bytes_of_whole", lambda *_: math.inf)


def compare_in_drawn_memory(cases, value="auto", device="cpu"):
    with chosen_sizes() as sizes, drawn_memory():
        compare(value, cases, device)
    return sizes


def compare_on_pairs(cases, value="auto", device="cpu"):
    """Returns the chosen sizes and the log."""
    with chosen_sizes() as sizes, nothing_fits_whole():
        lines, _ = compare(value, cases, device)
    return sizes, lines
