"""Signal handlers run once on every rank, where they can save, and their effects last."""

import importlib
import os
import signal
import threading
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import WIDTH, Job, Net, compare, compare_on_gpus, error
from support.split.signals import arm, send_if_armed
from support.split.variable import set_variable
from torch.utils.data import DataLoader

from seqsync.torch._split.waiting import signals

pytestmark = pytest.mark.slow


def preempted(job, add_hook):
    def save(*_):
        net.saves += 1
        dist.barrier()

    model = job.wrap()
    (net,) = job.nets
    net.saves = 0
    add_hook(net.blocks[1].out)
    signal.signal(signal.SIGUSR1, save)
    for step in range(3):
        if step == 1:
            arm()
        job.backward(error(model(job.batch()), 1), model)
        job.step(model)
        assert net.saves == (step >= 1) and signal.getsignal(signal.SIGUSR1) is save


def in_the_forward_pass(job):
    preempted(job, lambda layer: layer.register_forward_hook(send_if_armed))


def in_the_backward_pass(job):
    preempted(job, lambda layer: layer.register_full_backward_hook(send_if_armed))


CASES = [("DDP", in_the_forward_pass), ("DDP", in_the_backward_pass)]


@pytest.mark.oldest
def test_a_handler_with_a_barrier_and_a_flag_on_the_model(launch):
    launch(compare, 2, CASES)


@pytest.mark.thorough
def test_a_handler_on_gpus(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, CASES)


def _without_backward():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    job.nets[0].last.register_forward_hook(send_if_armed)
    has_run = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: (dist.barrier(), has_run.set()))
    arm()
    model(job.batch())
    assert not has_run.is_set()
    model(job.batch())
    assert has_run.is_set()

    has_run.clear()
    signals.WAIT_SECONDS = 0.2
    arm()
    model(job.batch())
    assert has_run.wait(120)


def test_a_handler_runs_although_no_backward_pass_comes(launch):
    launch(_without_backward)


def _with_a_slow_owner():
    set_variable(2)
    signals.WAIT_SECONDS = 0.2
    job = Job("DDP")
    model = job.wrap()
    job.nets[0].last.register_forward_hook(send_if_armed)
    has_run = threading.Event()
    signal.signal(signal.SIGUSR1, lambda *_: (dist.barrier(), has_run.set()))
    arm()
    loss = error(model(job.batch(50 - job.rank)), 1)
    assert has_run.wait(120 if job.rank == 0 else 0)
    loss.backward()


@pytest.mark.thorough
def test_a_rank_that_gives_up_waiting_takes_the_others_along(launch):
    launch(_with_a_slow_owner)


def _with_a_group_behind():
    set_variable(2)
    job = Job("DDP")
    model = job.wrap()
    store = dist.distributed_c10d._get_default_store()
    saves = []
    signal.signal(signal.SIGUSR1, lambda *_: saves.append(dist.barrier()))
    job.train(model, lambda x, _: error(model(x), x), steps=2)
    arm()
    if job.rank >= 2:  # still loads its data
        store.wait(["has begun"])
        send_if_armed()
    for is_last in False, True:
        with job.no_sync(model, not is_last):
            loss = error(model(job.batch()), 1)
            send_if_armed()
            store.set("has begun", "")
            loss.backward()
        assert len(saves) == is_last
    arm()
    send_if_armed()
    assert len(saves) == 2  # at once, since no group has begun a step


@pytest.mark.daemon_route
@pytest.mark.thorough
def test_two_groups_run_a_handler_after_the_same_average(launch):
    launch(_with_a_group_behind, workers=4)


def _under_slurm(folder):
    import lightning
    from lightning.pytorch.plugins.environments import SLURMEnvironment
    from lightning.pytorch.trainer.connectors import signal_connector

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            self.net = Net()
            self.net.last.register_full_backward_hook(send_if_armed)

        def training_step(self, x, index):
            if index == 2:
                arm()
            return error(self.net(x), x)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.1)

    rank = os.environ["RANK"]
    os.environ.update(SLURM_PROCID=rank, SLURM_LOCALID=rank, SLURM_NODEID="0", SLURM_JOB_ID="7")
    os.environ.update(SLURM_NTASKS="2", SLURM_NTASKS_PER_NODE="2")
    lines = set_variable(2)
    options = {"logger": False, "enable_checkpointing": False, "enable_progress_bar": False}
    options |= {"accelerator": "cpu", "devices": 2, "strategy": "ddp", "max_epochs": 1}
    trainer = lightning.Trainer(plugins=SLURMEnvironment(), default_root_dir=folder, **options)
    with mock.patch.object(signal_connector, "call", return_value=0) as scontrol:
        trainer.fit(Module(), DataLoader([torch.randn(30 + i, WIDTH) for i in range(8)]))
    return lines, [call.args for call in scontrol.call_args_list]


@pytest.mark.thorough
def test_lightning_saves_and_requeues(launch, tmp_path):
    importlib.import_module("lightning")
    lines, commands = launch(_under_slurm, tmp_path)[0]
    assert "splits Net" in lines[0]
    assert commands == [(["scontrol", "requeue", "7"],)]
    assert torch.load(tmp_path / "hpc_ckpt_1.ckpt", weights_only=False)["global_step"] == 2
