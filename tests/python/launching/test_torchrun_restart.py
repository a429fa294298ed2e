"""The scripts of docs/parallelize/restarting.md end with the weights of an undisturbed run."""

import contextlib
import importlib
import json
import os
import socket
import sys
from pathlib import Path

import pytest
from support.processes import TORCHRUN, Place, finish
from support.versions import needs

pytestmark = needs("torch", "2.6", "fully_shard")

SCRIPTS = Path(__file__).parents[1] / "restarting"


def train_in(folder, script):
    os.chdir(folder)
    os.environ["LOCAL_RANK"] = os.environ["RANK"]
    return importlib.import_module("worker").train(script)


@pytest.fixture
def forked(ranks, tmp_path, monkeypatch):
    """Runs a script in `tmp_path`, on ranks that are spared the imports."""
    monkeypatch.syspath_prepend(SCRIPTS)

    def run(script, wrapper, workers=2):
        with socket.create_server(("127.0.0.1", 0)) as listener:
            port = listener.getsockname()[1]
        env = {
            "MASTER_ADDR": "127.0.0.1",
            "MASTER_PORT": str(port),
            "LOCAL_WORLD_SIZE": str(workers),
            "GROUP_WORLD_SIZE": "1",
            "WRAPPER": wrapper,
        }
        return ranks(train_in, tmp_path, script, workers=workers, env=env)

    return run


def torchrun(library):
    """Four workers would spend most of the test importing a large `library`. So torchrun imports
    it and forks them. Workers that need only PyTorch start in the usual way."""
    if library == "torch":
        return TORCHRUN
    code = f"import sys, {library}, seqsync.torch, torch.distributed.run as run"
    code += f"; sys.path.append({str(SCRIPTS)!r}); run.main()"
    return [sys.executable, "-c", code, "--run-path", "--start-method=fork"]


def check_resumed(results, undisturbed, saved_step):
    for result, expected in zip(results, undisturbed, strict=True):
        assert result["steps"][0] == saved_step + 1
        assert result["steps"] == expected["steps"][saved_step:]
        assert result["weights"] == expected["weights"]


@pytest.mark.prerelease
@pytest.mark.slow
@pytest.mark.parametrize(
    "script, library, victim, fatal_step, saved_step",
    [
        pytest.param("with_loop.py", "torch", 1, 15, 10, id="fsdp2"),
        pytest.param("with_trainer.py", "transformers.trainer", 1, 15, 10, id="trainer"),
        pytest.param("with_lightning.py", "lightning", 0, 16, 8, id="lightning"),
    ],
)
def test_a_rank_is_killed_while_it_saves(forked, script, library, victim, fatal_step, saved_step):
    pytest.importorskip(library)
    undisturbed = forked(script, "fsdp2")
    with contextlib.closing(Place()) as place:
        run = place.start(
            *torchrun(library),
            *["--standalone", "--local-addr=127.0.0.1", "--nproc-per-node=2", "--max-restarts=1"],
            *[SCRIPTS / "worker.py", script, victim, fatal_step],
            TORCH_DISABLE_SHARE_RDZV_TCP_STORE=1,
            OMP_NUM_THREADS=1,
            WRAPPER="fsdp2",
        )
        errors = finish(run)[1]
        assert (place.folder / f"killed{victim}").exists(), errors
        results = [json.loads((place.folder / f"result{r}.json").read_text()) for r in range(2)]
    check_resumed(results, undisturbed, saved_step)


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["ddp"])
@pytest.mark.parametrize(
    "script, wrapper, marker",
    [
        pytest.param("with_loop.py", "", "10/.metadata", id="plain"),
        pytest.param("with_loop.py", "ddp", "10/.metadata", id="ddp"),
        pytest.param("with_trainer.py", "", "checkpoint-1?/complete", id="trainer"),
    ],
)
def test_two_groups_resume_from_the_last_complete_checkpoint(
    forked, tmp_path, script, wrapper, marker
):
    undisturbed = forked(script, wrapper, workers=4)
    for path in tmp_path.glob(f"out/{marker}"):
        path.unlink()
    check_resumed(forked(script, wrapper, workers=4), undisturbed, 5)


VALIDATES = """
import datetime, warnings, torch
import torch.distributed as dist
from seqsync._launching import attempt

count = os.environ["TORCHELASTIC_RESTART_COUNT"]
os.environ["TORCHELASTIC_RESTART_COUNT"] = count if RANK == 0 else "0"  # as on a second node
store, rank, size = next(dist.rendezvous("env://"))
if rank == 0:  # Gloo would try the addresses of the first attempt.
    for key in (x for x in store.list_keys() if "seqsync" not in x and "/cpu/" in x):
        store.delete_key(key)
    store.set(f"clean {count}", "1")
store.wait([f"clean {count}"], datetime.timedelta(seconds=120))

dist.init_process_group("gloo")
warnings.simplefilter("error", seqsync.SeqsyncWarning)
layers = (torch.nn.TransformerEncoderLayer(16, 2, 32, 0.0, batch_first=True) for _ in range(2))
model = torch.nn.parallel.DistributedDataParallel(torch.nn.Sequential(*layers))
with torch.no_grad():
    model(torch.randn(1, 2048, 16))
say("validated in", attempt.name)
for _ in range(20):  # The next attempt must not take this progress for its own.
    dist.barrier()
dist.destroy_process_group()
sys.exit(count == "0")
"""


@pytest.mark.prerelease
@pytest.mark.slow
@needs("torch", "2.10", "Store.list_keys")
def test_validation_is_split_after_a_restart_that_one_node_has_counted():
    with contextlib.closing(Place()) as place:
        options = "--standalone --local-addr=127.0.0.1 --nproc-per-node=2 --max-restarts=1".split()
        run = place.start(*TORCHRUN, *options, place.script(VALIDATES), SEQSYNC_SPLIT=2)
        lines = [x for x in finish(run)[0].splitlines() if "validated" in x]
    assert list(map(lines.count, lines)) == [2] * 4
