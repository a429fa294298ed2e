"""The phases of a call change only as allowed, and belong to the threads of that call."""

import itertools
import types
from concurrent.futures import ThreadPoolExecutor

import pytest

import seqsync
from seqsync.torch._split import phases
from seqsync.torch._split.phases import Phase

MODEL = types.SimpleNamespace(sessions=list)
# This is written apart from `phases.TRANSITIONS`, so that a change of that table fails the test.
ALLOWED = {
    "NEW": "IN_DDP WHOLE AS_SCRIPT AGREEING",
    "WHOLE": "NEW",
    "AGREEING": "WHOLE AS_SCRIPT RELAY REPLAY",
    "RELAY": "FORWARD BACKWARD HOLDING REPLAY NEW",
    "FORWARD": "RELAY REPLAY",
    "BACKWARD": "RELAY REPLAY",
    "HOLDING": "RELAY",
    "REPLAY": "NEW FORWARD BACKWARD RETURNED RELEASED",
    "RETURNED": "REPLAY RELEASED",
    "RELEASED": "REPLAY",
}


def test_exactly_the_listed_transitions_are_allowed():
    for old, new in itertools.product(Phase, Phase):
        call = phases.CallState(MODEL)
        call._phase = old
        if new is Phase.ENDED or new.name in ALLOWED.get(old.name, "").split():
            call.move_to(new)
            assert call.phase is new
        else:
            with pytest.raises(seqsync.Error, match=f"from the phase {old.name} to {new.name}"):
                call.move_to(new)
        call.move_to(Phase.ENDED)


def test_a_thread_takes_part_only_while_it_has_joined():
    with ThreadPoolExecutor(1) as pool, phases.new_call(MODEL, Phase.AGREEING) as call:
        assert phases.is_busy() and call.is_on_script_thread()
        assert pool.submit(call.joined()(phases.is_busy)).result()
        assert not pool.submit(phases.is_busy).result()
        assert not pool.submit(call.is_on_script_thread).result()
    assert call.phase is Phase.ENDED and not phases.is_busy()
