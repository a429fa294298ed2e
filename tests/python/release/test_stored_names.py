"""Every name that a release may have put into a pickle still loads.

If this fails after you have moved code, add the old name to `_released.py`.
"""

import pickle
import re
import subprocess
import sys

import pytest
from support.sources import SOURCES

import seqsync.torch
from seqsync.torch import _released

REPORT = "AttentionKernel Batches Compiled Gather Report Tiled Unsplit WholeOperator"
# The private names of releases up to 0.10, apart from those that `_released.py` provides
PRIVATE = {
    "_api.caches": "shard",
    "_api.data_parallel": "data_parallel_rank data_parallel_size share_random_state",
    "_api.losses": "token_log_probs",
    "_api.parallelize": "explain parallelize unsplit",
    "_api.register": "register_rule",
    "_api.split_block": "split",
    "_api.verify": "verify",
    "_core.context": "Context rank world_size",
    "_models.adapter": "Adapter Adapter._generate _keep_wrapped enter",
    "_models.explain.report": REPORT,
    "_models.layers.fast_paths": "as_in_one_process",
    "_models.layers.rows": "on_rows",
    "_models.transformers.alibi": "forward",
    "_models.transformers.family": "NoCache _layer _rotary",
    "_models.transformers.tokenwise": "_on_parts",
    "_models.transformers.windows": "_as_one_window",
    "_models.wrap": "_CallMethod class_forward run",
    "_plan.mask": "Mask",
    "_plan.shapes": "Layer",
    "_plan.workload": "Speeds",
    "_sharded.interop.custom": "local_part whole",
    "_sharded.reporting.flops": "Imbalance",
    "_split.outputs.caches": "UnaskedCache",
}
# The names of `pickles.py`
LATER = f"""{REPORT} Adapter CallMethod Imbalance Layer NoCache PlainRunContext TurnAdapter
    UnaskedCache Withheld alibi_forward as_in_one_process as_one_window class_forward enter
    enter_call enter_ddp enter_forward enter_generate keep_wrapped layer on_parts on_rows rotary
    run"""


def pickled(module, name):
    """Only from protocol 4 on may a name have dots."""
    return b"\x80\x04" + f"cseqsync.torch.{module}\n{name}\n.".encode()


def load_all_names():
    listed = {module: names.split() for module, names in (PRIVATE | {"pickles": LATER}).items()}
    for module, names in (*listed.items(), *_released._MOVED.items()):
        for name in names:
            value = pickle.loads(pickled(module, name))
            assert callable(value)
            if name in seqsync.torch.__all__:
                assert value is getattr(seqsync.torch, name)


def test_every_name_can_be_unpickled(ranks):
    ranks(load_all_names, workers=1)


def test_the_list_has_the_names_of_new_pickles():
    named = re.findall(r'^@pickles.named\("(\w+)"\)', "\n".join(SOURCES.values()), re.M)
    assert sorted(named) == sorted(LATER.split())


def test_each_moved_module_has_its_folder():
    for module in _released._MOVED:
        folder, _, _ = f"seqsync.torch.{module}".rpartition(".")
        while folder:
            assert folder in sys.modules or __import__(folder)
            folder, _, _ = folder.rpartition(".")


@pytest.mark.slow
def test_names_load_before_the_script_has_imported_seqsync():
    moved = pickled("_modes.separate.adapter", "SeparateAdapter")
    data = [moved, *(pickled("pickles", name) for name in LATER.split())]
    script = f"import pickle; print(*(pickle.loads(x).__qualname__ for x in {data!r}))"
    output = subprocess.check_output([sys.executable, "-c", script], text=True)
    assert output.split() == ["Adapter", *LATER.split()]
