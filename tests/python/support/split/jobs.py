"""Runs a loop without and then with SEQSYNC_SPLIT, and compares what each rank has seen."""

import contextlib
import gc
import random
import re
import sys
import warnings
from typing import NamedTuple

import numpy as np
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.distributed import fsdp
from torch.distributed._composable.replicate import replicate
from torch.nn.parallel import DistributedDataParallel
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from support.gpus import fully_shard, join
from support.split.variable import set_variable

WIDTH = 16
PROBES = {}  # `count` reaches them in a way that seqsync cannot follow, so no turn undoes them


def count(name, amount=1):
    probes = globals().setdefault("PROBES", {})  # The helper of a script for one GPU has none.
    probes[name] = probes.get(name, 0) + amount


def counted(name):
    return globals().get("PROBES", {}).get(name, 0)


def own_rank():
    return dist.get_rank() if dist.is_initialized() else 0


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)
        self.strength = 1.0
        self.attention_dropout = 0.0

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        y = F.scaled_dot_product_attention(q, k, v, dropout_p=self.attention_dropout)
        y = self.out(y.transpose(1, 2).flatten(2)).tanh()
        count("tokens", y.shape[:2].numel())
        count("own tokens", seqsync.torch.local_part(y).shape[:2].numel())
        return x + self.strength * F.dropout(y, 0.1, self.training)


class Net(nn.Module):
    def __init__(self, layers=2, reentrant=None):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(layers))
        self.last = nn.Linear(WIDTH, WIDTH)
        self.reentrant = reentrant  # None stands for no checkpoints

    def run_block(self, block, x):
        if self.reentrant is None:
            return block(x)
        return checkpoint(block, x, use_reentrant=self.reentrant)

    def forward(self, x):
        count("passes")
        x = self.first(x)
        for block in self.blocks:
            x = self.run_block(block, x)
        return self.last(x)


def error(x, y):
    return (x - y).square().mean()


class Job:
    """What a loop needs of its framework, which `wrapper` names."""

    def __init__(self, wrapper, device="cpu"):
        self.wrapper = wrapper
        self.device = torch.empty(0, device=device).device  # with its index
        self.rank = own_rank()
        self.log = []
        self.nets = []  # without wrappers
        self.roots = {}  # the outermost wrapper of each net that FSDP1 has
        self.optimizers = {}
        self._first_weights = []
        self._data = torch.Generator().manual_seed(self.rank)
        self._framework = None

    @property
    def is_zero(self):
        return self.wrapper.startswith("ZeRO")

    def batch(self, tokens=None):
        tokens = tokens or 33 + 7 * ((self.rank + len(self.log)) % 3)
        return torch.randn(1, tokens, WIDTH, generator=self._data).to(self.device)

    def wrap(self, make=Net, accumulation=1, wrapper=None, **options):
        wrapper = wrapper or self.wrapper
        torch.manual_seed(len(self.nets))
        model = net = make().to(self.device)
        if wrapper == "FSDP2":
            mesh = dist.device_mesh.init_device_mesh(self.device.type, (dist.get_world_size(),))
            for module in (*getattr(net, "blocks", ()), net):
                fully_shard(module, mesh=mesh)
        elif wrapper.startswith("FSDP1"):
            model = self.roots[net] = in_fsdp1(net, self.device, wrapper.split()[1:], **options)
        optimizer = torch.optim.SGD([p for p in net.parameters() if p.requires_grad], lr=0.1)
        if wrapper == "DDP":
            model = DistributedDataParallel(net, **options)
        elif wrapper == "replicate":
            replicate(net)
        elif wrapper == "accelerate":
            model, optimizer = self.accelerator(accumulation).prepare(net, optimizer)
        elif wrapper == "Fabric":
            model, optimizer = self._fabric().setup(net, optimizer)
        elif wrapper.startswith("ZeRO"):
            model = optimizer = _engine(net, optimizer, wrapper, accumulation, options)
        self.optimizers[model] = optimizer
        self.watch(net)
        return model

    def accelerator(self, accumulation=1):
        from accelerate import Accelerator

        self._framework = self._framework or Accelerator(
            cpu=self.device.type == "cpu", gradient_accumulation_steps=accumulation
        )
        return self._framework

    def _fabric(self):
        from lightning.fabric import Fabric

        self._framework = Fabric(
            accelerator=self.device.type, strategy="ddp", devices=dist.get_world_size()
        )
        self._framework.launch()
        return self._framework

    def watch(self, net):
        self.nets.append(net)
        self._first_weights.append(weights_of(self.roots.get(net, net)))
        torch.manual_seed(100 + self.rank)
        random.seed(self.rank)
        np.random.seed(self.rank)

    def backward(self, loss, model):
        self.log.append(loss.item())
        if self.is_zero:
            model.backward(loss)
        elif self._framework:
            self._framework.backward(loss)
        else:
            loss.backward()

    def step(self, *models):
        for model in models:
            for p in model.parameters() if self.wrapper == "none" else ():
                dist.all_reduce(p.grad.div_(dist.get_world_size()))
            self.optimizers[model].step()
            self.optimizers[model].zero_grad()

    def no_sync(self, model, is_on):
        if self.wrapper in ("FSDP2", "replicate"):
            model.set_requires_gradient_sync(not is_on)
        if self.wrapper == "Fabric":
            return self._framework.no_backward_sync(model, is_on)
        if self.wrapper == "accelerate":
            return self._framework.accumulate(model)
        has_method = self.wrapper.startswith(("DDP", "FSDP1"))
        return model.no_sync() if is_on and has_method else contextlib.nullcontext()

    def train(self, model, loss_of, others=(), steps=3):
        for step in range(steps):
            self.backward(loss_of(self.batch(), step), model)
            self.step(model, *others)

    def gathered(self, loss, is_due=True):
        """Logs the losses of all ranks."""
        if is_due:
            losses = loss.new_empty(dist.get_world_size())
            dist.all_gather_into_tensor(losses, loss.detach()[None])
            self.log.append(losses.sum().item())
        return loss

    def change_of_weights(self):
        pairs = zip(self.nets, self._first_weights, strict=True)
        return torch.cat([weights_of(self.roots.get(net, net)) - first for net, first in pairs])


def in_fsdp1(net, device, words, **options):
    """`words` follow "FSDP1" in the name of the wrapper, as in "FSDP1 original SHARD_GRAD_OP"."""
    units = set(getattr(net, "blocks", ()))
    if "leaves" in words:  # as a policy by size wraps them
        units |= {x for x in net.modules() if isinstance(x, nn.Linear | nn.Embedding)}
    usual = {
        "auto_wrap_policy": fsdp.wrap.CustomPolicy(lambda x: x in units and "root" not in words),
        "sharding_strategy": fsdp.ShardingStrategy[next(filter(str.isupper, words), "FULL_SHARD")],
        "use_orig_params": "original" in words,
        "forward_prefetch": "prefetch" in words,
    }
    if "mixed" in words:  # float64 takes the same paths as bfloat16, and its rounding hides nothing
        usual["mixed_precision"] = fsdp.MixedPrecision(torch.float64, cast_forward_inputs=True)
    return fsdp.FullyShardedDataParallel(net, device_id=device, **usual | options)


def _engine(net, optimizer, wrapper, accumulation, options):
    import deepspeed

    zero = {"stage": int(wrapper[5]), "reduce_bucket_size": 10000, "sub_group_size": 10000}
    zero |= {"stage3_param_persistence_threshold": 0, "stage3_prefetch_bucket_size": 1000}
    if wrapper.endswith("offload"):
        zero["offload_optimizer"] = {"device": "cpu"}
    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
    config |= {"gradient_accumulation_steps": accumulation, "gradient_clipping": 0.05}
    config |= {"zero_allow_untested_optimizer": True, "zero_force_ds_cpu_optimizer": False}
    return deepspeed.initialize(model=net, optimizer=optimizer, config=config | options)[0]


def weights_of(net):
    gathering = contextlib.nullcontext()
    if any(hasattr(p, "ds_id") for p in net.parameters()):
        import deepspeed

        gathering = deepspeed.zero.GatheredParameters(list(net.parameters()))
    if isinstance(net, fsdp.FullyShardedDataParallel):
        gathering = net.summon_full_params(net, writeback=False)
    with gathering:
        whole = [p.full_tensor() if hasattr(p, "full_tensor") else p for p in net.parameters()]
        return torch.cat([x.detach().float().flatten().cpu() for x in (*whole, *net.buffers())])


class Run(NamedTuple):
    change: torch.Tensor  # of the weights and buffers
    log: list
    draws: list  # from each global random stream, at the end
    probes: dict
    warnings: list


def run(loop, wrapper, device="cpu"):
    reset_accelerate()
    PROBES.clear()
    job = Job(wrapper, device)
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        loop(job)
    texts = [str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning]
    draws = [torch.rand((), device=x).item() for x in ("cpu", job.device)]
    draws += [random.random(), np.random.rand()]
    return Run(job.change_of_weights(), job.log, draws, dict(PROBES), texts)


def reset_accelerate():
    if state := sys.modules.get("accelerate.state"):
        gc.collect()
        state.AcceleratorState._reset_state(reset_partial_state=True)
        state.GradientState._reset_state()


def expecting(**marks):
    """Marks a loop with a `tolerance`, a pattern of its `warning`, or as `whole` in part."""

    def mark(loop):
        vars(loop).update(marks)
        return loop

    return mark


def assert_same(actual, plain, loop, wrapper, size):
    name = f"{getattr(loop, '__name__', loop)} with {wrapper}"
    tolerance = getattr(loop, "tolerance", 1e-5)
    assert plain.change.norm() > 1e-3, name
    difference = ((actual.change - plain.change).norm() / plain.change.norm()).item()
    assert difference < tolerance, f"{name}: the weights differ by {difference:.1e}"
    np.testing.assert_allclose(actual.log, plain.log, 10 * tolerance, 1e-7, err_msg=name)
    assert actual.draws == plain.draws, name
    warning = getattr(loop, "warning", None)
    assert all(warning and re.search(warning, text) for text in actual.warnings), (
        name,
        actual.warnings,
    )
    if isinstance(size, int) and "tokens" in plain.probes and not getattr(loop, "whole", False):
        share = actual.probes["own tokens"] / actual.probes["tokens"]
        assert share < 1 / size + 0.15, f"{name}: this rank has had {share:.0%} of the tokens"


def compare(size, cases, device="cpu"):
    """`cases` are pairs of a wrapper and a loop. Returns seqsync's log, and each split run."""
    expected = [run(loop, wrapper, device) for wrapper, loop in cases]
    lines = set_variable(size)
    runs = []
    for (wrapper, loop), plain in zip(cases, expected, strict=True):
        actual = run(loop, wrapper, device)
        assert_same(actual, plain, loop, wrapper, size)
        runs.append((actual.probes, plain.probes, actual.warnings))
    return lines, runs


def compare_on_gpus(folder, size, cases):
    join(folder)
    compare(size, cases, "cuda")


def cases(wrapper, *functions):
    return [(wrapper, function) for function in functions]
