"""What NCCL and CUDA do beside seqsync's threads, and after the loss of a rank.

_single/test_failures.py kills a helper.
"""

import signal
import sys
import threading

import pytest
import torch
from support.gpus import join
from support.processes import finish
from support.split.jobs import Job, error
from support.split.short import threshold
from support.split.variable import set_variable

import real_gpu
import seqsync.torch
from seqsync.torch._transport import watch

TRAINER = """
import torch
import torch.distributed as dist
from torch import nn

torch.cuda.set_device(RANK % torch.cuda.device_count())
dist.init_process_group("nccl", f"file://{HERE}/store", rank=RANK, world_size=2)
layers = [nn.TransformerEncoderLayer(64, 4, 128, 0.0, batch_first=True) for _ in range(3)]
model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers).cuda())
step = 0

def die(*_):
    if step == 2 and os.environ["RANK"] == "1":
        os.kill(os.getpid(), signal.SIGKILL)

layers[1].register_forward_pre_hook(die)  # Later layers exchange heads in this turn.
for step in range(4):
    model(torch.randn(1, 101, 64, device="cuda")).square().mean().backward()
    torch.cuda.synchronize()
    say("step", step)
"""


@pytest.mark.gpu
def test_a_killed_rank_ends_the_job_and_is_named(place):
    variables = real_gpu.variables_for_launcher(2)
    variables |= {"SEQSYNC_SPLIT": 2, "SEQSYNC_SPLIT_ABOVE": 0, "WORLD_SIZE": 2}
    script = place.script(TRAINER)
    survivor, victim = (
        place.start(sys.executable, script, RANK=rank, LOCAL_RANK=rank, **variables)
        for rank in range(2)
    )
    finish(victim, -signal.SIGKILL)
    output, log = (text.decode() for text in survivor.communicate(timeout=60))
    assert survivor.returncode != 0
    assert output.splitlines()[-1] == "step 1", log
    assert "WORKER_LOST" in log and "rank 1" in log, log


@threshold("0")
def captures_after_turns(folder):
    """Each capture lasts until seqsync's thread has asked for the state of its events."""
    has_asked = threading.Event()
    has_passed = watch.has_passed

    def noting(event):
        result = has_passed(event)
        if event is not None:
            has_asked.set()
        return result

    watch.has_passed = noting
    join(folder)
    set_variable(2)
    job = Job("DDP", "cuda")
    model = job.wrap()
    x = torch.ones(1024, device="cuda")
    asked = []
    for _ in range(5):
        batch = job.batch()
        error(model(batch), batch).backward()
        with torch.cuda.graph(graph := torch.cuda.CUDAGraph()):
            y = x + 1
            has_asked.clear()
            asked.append(has_asked.wait(2 * watch.POLL_SECONDS))
        graph.replay()
        assert y.sum().item() == 2048
    assert seqsync.torch.explain(model).split_share > 0.9
    return any(asked)


def test_a_script_captures_a_cuda_graph_right_after_a_turn(gpus, tmp_path):
    assert any(gpus(captures_after_turns, tmp_path)), "no capture has met a query of an event"
