"""Large outputs and attributes stay in shards or on the host, and every read of them is exact."""

import concurrent.futures
import copy
import dataclasses
import io
import os
import pickle

import pytest
import safetensors.torch
import torch
import torch.distributed as dist
import torch.utils.cpp_extension
from support.split.jobs import WIDTH, compare, compare_on_gpus, expecting
from support.split.large_outputs import assert_lazy, note, with_small_limits
from support.split.loops import llama
from support.split.short import threshold
from support.split.variable import set_variable
from support.versions import needs
from torch import nn
from torch.utils.checkpoint import checkpoint

import seqsync

pytestmark = pytest.mark.slow
thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease


class Layer(nn.Module):
    """It keeps its attention map. `memory` says what it does with the output of an earlier call."""

    def __init__(self, memory):
        super().__init__()
        self.project = nn.Linear(WIDTH, 3 * WIDTH)
        self.memory = memory
        self.history = []

    def forward(self, x):
        q, k, v = self.project(x).unflatten(2, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        self.map = (q @ k.mT).softmax(-1)
        y = x + (self.map @ v).transpose(1, 2).flatten(2)
        if self.memory == "written" and self.history:
            self.history[-1].data.mul_(0.5)
            self.history[0].data = self.history[0] + 1
        if self.memory in ("read", "written") and self.history:
            y = y + 0.1 * (y * self.history[0]).tanh() + self.history[-1].mean(1, True)
        if self.memory:
            self.history = [*self.history[-1:], y.detach()]
        return y


class Net(nn.Module):
    def __init__(self, memory=None, reentrant=None, layers=3):
        super().__init__()
        self.first = nn.Linear(WIDTH, WIDTH)
        self.blocks = nn.ModuleList(Layer(memory) for _ in range(layers))
        self.reentrant = reentrant

    def forward(self, x):
        states = [self.first(x)]
        for block in self.blocks:
            if self.reentrant is None:
                states.append(block(states[-1]))
            else:
                states.append(checkpoint(block, states[-1], use_reentrant=self.reentrant))
        self.turned = (2 * states[1]).mT
        return states[-1].tanh(), states, (states[2] > 0).long()


@dataclasses.dataclass
class Loop:
    """The ranks read different outputs, before and after the backward pass."""

    habit: str = ""
    memory: str | None = None
    reentrant: bool | None = None

    def __call__(self, job):
        model = job.wrap(lambda: Net(self.memory, self.reentrant))
        blocks = job.nets[0].blocks
        kept = []
        if self.habit == "hook" and job.rank == 0:
            blocks[0].register_forward_pre_hook(lambda block, _: print(*block.history))
        for step in range(3):
            is_short = self.habit == "short" and step and job.rank
            x = job.batch(12 if is_short else 61 + 6 * job.rank).requires_grad_()
            main, states, flags = model(x)
            turned = job.nets[0].turned
            assert type(main) is torch.Tensor
            if step == 0:
                assert_lazy(blocks[0].map)
            loss = main.square().mean() + states[(step + job.rank) % 3].cos().mean()
            loss = loss + self.further_loss(job, x, loss, states, turned)
            if step == 1 and self.reentrant is None:
                loss = loss + blocks[job.rank].map.square().sum()
            job.backward(loss, model)
            job.step(model)
            kept += [x.grad, *states, turned, flags, *blocks[0].history]
            for x in blocks[2].history:
                x.data.mul_(0.9)
            if job.rank == step % 2:
                note(job, blocks[1].map[0, 1])
        with torch.inference_mode(), threshold("0"):
            if job.wrapper == "DDP":
                kept += [each.flatten(1).to(torch.float64)[:, 3:] for each in model(x)[1]]
        for x in kept:
            note(job, x + 0)

    def further_loss(self, job, x, loss, states, turned):
        job.gathered(loss, self.habit == "replay")
        if self.habit == "write":
            earlier, view = turned.clone(), turned.detach()[:, 2]
            turned.mul_(3).transpose_(1, 2)
            note(job, earlier)
            note(job, view)
            turned.register_hook(lambda grad: 2 * grad)
            return turned.sin().mean()
        if self.habit == "derivative":
            note(job, *torch.autograd.grad(turned.sin().sum(), turned))
            return torch.autograd.grad(loss, x, create_graph=True)[0].norm()
        return sum(x.square().mean() for x in states) if self.habit == "all" else 0


class NeedsMemory(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x):
        return torch.from_dlpack(torch.utils.dlpack.to_dlpack(x)).clone()


def native_code(x):
    return torch.from_dlpack(torch.utils.dlpack.to_dlpack(x))


def saved(x):
    torch.save(x, file := io.BytesIO())
    return torch.load(io.BytesIO(file.getvalue()), weights_only=True)


def on_thread(x):
    def read():
        if x.is_cuda:
            torch.cuda.set_device(x.device)
        return x + 0

    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        return pool.submit(read).result()


def on_two_streams(x):
    if not x.is_cuda:
        return x
    stream = torch.cuda.Stream()
    stream.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(stream):
        y = x + 0
    z = x + 1
    torch.cuda.synchronize()
    return y + z


def as_data(x):
    y = x.new_zeros(1)
    y.data = x
    return y + torch.compile(lambda y: y.data + 1, backend="aot_eager")(y)


def summed(x):
    x = x.clone()  # or the plain run would overwrite what its softmax has saved
    dist.all_reduce(x[0, 0, 0, :20])
    return x


@torch.inference_mode()
def written_through_an_alias(x):
    """The schema of dropout does not say that it may return its operand."""
    y = x.clone()
    torch.dropout(y, 0.5, False).add_(1)
    return x + 2 * y


READERS = [
    written_through_an_alias,
    on_thread,
    on_two_streams,
    saved,
    as_data,
    copy.deepcopy,
    NeedsMemory.apply,
    native_code,
    torch.from_dlpack,
    torch.vmap(torch.sum),
    lambda x: torch.tensor(x.tolist()),
    lambda x: torch.tensor([x[0, 0, 0, 0], x[0, 1, 2, 3]]),
    lambda x: x.to(torch.complex64).conj().real,
    lambda x: pickle.loads(pickle.dumps(x)),
    lambda x: safetensors.torch.load(safetensors.torch.save({"x": x}))["x"],
    lambda x: nn.Parameter(x) + 0,
    lambda x: x.mT.reshape(-1).view(torch.int32).view(torch.float32),
    lambda x: torch.compile(lambda x: x.sin() + x.contiguous().cos(), backend="aot_eager")(x),
    summed,
]


@expecting(warning="saves little memory")  # with so few tokens, whole keys outweigh the maps
def readers(job):
    model = job.wrap(lambda: Net(layers=len(READERS)))
    for is_early in True, False:
        loss = model(job.batch())[0].square().mean()
        if not is_early:
            job.backward(loss, model)
        for read, block in zip(READERS, job.nets[0].blocks, strict=True):
            assert_lazy(block.map)
            note(job, read(block.map.detach()))
        if is_early:
            job.backward(loss, model)
    job.step(model)


class Watching(Net):
    def forward(self, x):
        if dist.get_rank() == 0 and self.blocks[0].history:
            print(self.blocks[0].history[-1].norm())
        return super().forward(x)


def read_by_one_rank_inside_the_call(job):
    model = job.wrap(lambda: Watching("kept"))
    job.train(model, lambda x, _: model(x)[0].square().mean(), steps=2)


def loss_in_a_full_graph(job):
    model = job.wrap(Net)
    loss_of = torch.compile(
        lambda out: (out[0] * out[1][1]).mean(), backend="aot_eager", fullgraph=True
    )
    job.train(model, lambda x, _: loss_of(model(x)), steps=1)


def logits_beside_a_loss(job):
    model = job.wrap(llama, find_unused_parameters=True)  # which clones all outputs
    for step in range(2):
        ids = (job.batch(300)[..., 0] * 1000).long() % 1024
        out = model(ids, labels=ids, output_hidden_states=True)
        assert_lazy(out.hidden_states[1])
        job.backward(out.loss + (out.logits.logsumexp(-1).mean() if step else 0), model)
        job.step(model)
        note(job, out.logits)
    with torch.no_grad(), threshold("0"):
        state = model(ids, output_hidden_states=True).hidden_states[1]
    assert_lazy(state)
    note(job, state)


def gradient_of_an_inner_output(job):
    model = job.wrap(Net)
    main, states, *_ = model(job.batch())
    if os.environ.get("SEQSYNC_SPLIT"):
        with pytest.raises(seqsync.Error, match="on which another output depends"):
            torch.autograd.grad(main.sum() + states[1].sum(), states[1])
    states[1].retain_grad()
    job.backward(main.square().mean(), model)
    note(job, states[1].grad)
    job.step(model)


HABITS = [Loop(habit) for habit in ("replay", "write", "derivative", "all", "short")]
HABITS += [Loop("replay", "written"), Loop("hook", "kept")]
HABITS += [Loop(memory="kept"), Loop("replay", "read"), Loop(reentrant=True), Loop(reentrant=False)]


@pytest.mark.daemon_route
@pytest.mark.oldest
def test_a_relay(launch):
    launch(with_small_limits, compare, 2, [("DDP", Loop("write", "read"))])


@prerelease
def test_habits_on_three_ranks(launch):
    loops = (
        *HABITS,
        read_by_one_rank_inside_the_call,
        gradient_of_an_inner_output,
        logits_beside_a_loss,
    )
    launch(with_small_limits, compare, 3, [("DDP", loop) for loop in loops], workers=3)


@thorough
@pytest.mark.oldest
def test_readers(launch):
    launch(with_small_limits, compare, 2, [("DDP", readers), ("DDP", loss_in_a_full_graph)])


EXTENSION = """
#include <ATen/core/Tensor.h>
#include <torch/csrc/utils/pybind.h>

float second(at::Tensor x) { return x.data_ptr<float>()[1]; }
struct Reader {};

PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
    m.def("second", &second);
    m.def_submodule("lists").def("fill", [](std::vector<at::Tensor> xs) {
        return xs[0].data_ptr<float>()[1] = 50;
    });
    py::class_<Reader>(m, "Reader").def(py::init<>()).def("second", [](Reader &, at::Tensor x) {
        return second(x);
    });
}
"""


def read_with_an_extension(folder):
    set_variable(2)
    source = str(folder / "reader.cpp")
    extension = torch.utils.cpp_extension.load("reader", [source], build_directory=str(folder))

    assert b"seqsync" not in pickle.dumps(extension.second)
    torch.compiler.substitute_in_graph(extension.lists.fill, skip_signature_check=True)

    class Loss:
        alias = extension.second

    def compiled(x):
        return torch.compile(lambda x: extension.second(x), backend="aot_eager")(x)

    reads = Loss().alias, extension.Reader().second, lambda x: extension.lists.fill([x]), compiled
    model = nn.parallel.DistributedDataParallel(Net(layers=len(reads)))
    loss = model(torch.randn(1, 70, WIDTH))[0].mean()
    for read, block in zip(reads, model.module.blocks, strict=True):
        assert_lazy(block.map)
        assert read(block.map) == block.map[0, 0, 0, 1]
    loss.backward()


@prerelease
def test_a_cpp_extension_reads_and_writes_them(launch, tmp_path):
    (tmp_path / "reader.cpp").write_text(EXTENSION)
    launch(with_small_limits, read_with_an_extension, tmp_path)


class KeepingAView(Net):
    def forward(self, x):
        y = 2 * super().forward(x)[0]
        self.view = y.detach()[:, 3:]
        return y


def write_to_the_base_of_a_view(job):
    model = job.wrap(KeepingAView)
    job.backward(model(job.batch()).add_(5).square().mean(), model)
    note(job, job.nets[0].view)
    job.step(model)


@thorough
def test_a_detached_view_shares_its_memory(launch):
    launch(compare, 2, [("DDP", write_to_the_base_of_a_view)])


@thorough
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_wrappers(launch, with_deepspeed):
    cases = [(wrapper, Loop("short")) for wrapper in ("FSDP1", "FSDP2", "ZeRO-2", "ZeRO-3")]
    launch(with_small_limits, compare, 2, cases)


@thorough
def test_on_gpus(gpus, tmp_path):
    loops = Loop("all"), Loop("replay", "read"), Loop("short"), readers, logits_beside_a_loss
    gpus(with_small_limits, compare_on_gpus, tmp_path, 2, [("DDP", loop) for loop in loops])


def peaks_with_maps(folder):
    dist.init_process_group(
        "nccl", f"file://{folder}/store", rank=int(os.environ["RANK"]), world_size=2
    )

    def peak():
        model = nn.parallel.DistributedDataParallel(Net(layers=8).cuda())
        for _ in range(2):
            torch.cuda.reset_peak_memory_stats()
            model(torch.zeros(1, 4096, WIDTH, device="cuda"))[0].mean().backward()
        left = torch.cuda.memory_allocated()
        with torch.no_grad():
            model(torch.zeros(1, 4096, WIDTH, device="cuda"))
        if os.environ.get("SEQSYNC_SPLIT"):
            assert max(left, torch.cuda.memory_allocated()) < 2 * model.module.blocks[0].map.nbytes
        return torch.cuda.max_memory_allocated()

    plain = peak()
    set_variable(2)
    return peak() / plain


@prerelease
def test_unread_maps_cost_only_their_shards(gpus, tmp_path):
    assert max(gpus(peaks_with_maps, tmp_path, env={"MOCK_GPU_WITHOUT_VALUES": "1"})) < 0.65


def hidden_states_of_several_samples(job):
    """They are split along the samples and the tokens at once."""
    model = job.wrap(llama)
    for _ in range(2):
        ids = torch.randint(1, 32, (3, 60))
        mask = torch.arange(60) < torch.tensor([[60], [45], [20]])
        output = model(input_ids=ids, attention_mask=mask, output_hidden_states=True)
        assert_lazy(output.hidden_states[1])
        job.backward(output.logits[mask].square().mean() + output.hidden_states[1].mean(), model)
        job.step(model)


@thorough
def test_an_output_that_is_split_along_two_axes(launch):
    launch(with_small_limits, compare, 2, [("DDP", hidden_states_of_several_samples)])
