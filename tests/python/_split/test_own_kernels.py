"""A model's own Triton kernels and C++ extensions run, also while they tune or fill a cache."""

import ctypes
import functools
import importlib
import os
import sys
import tempfile
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import torch.utils.cpp_extension
from support.split.jobs import Net, assert_same, compare, error, expecting, run
from support.split.offered_calls import compare_all_lengths, splitting, validate
from support.split.variable import set_variable

import seqsync

pytestmark = pytest.mark.slow
WHOLE = r"at .*test_own_kernels.py:\d+ runs on the whole sequence"


class Gated(Net):
    def __init__(self, gate, reentrant=None):
        super().__init__(reentrant=reentrant)
        for block in self.blocks:
            block.qkv.register_forward_hook(lambda _, x, y: y * gate(y.tanh()))


def training_with(new_gate, reentrant=None):
    @expecting(warning=WHOLE)
    def loop(job):
        model = job.wrap(functools.partial(Gated, new_gate(), reentrant))
        job.train(model, lambda x, _: error(model(x), x))

    return loop


def through_alias(gate):
    class Gate(torch.autograd.Function):
        @staticmethod
        def forward(ctx, x):
            return gate(x)

        @staticmethod
        def backward(ctx, grad):
            return grad.clamp(-1e-4, 1e-4)

    return super(torch.autograd.Function, Gate).apply  # as if stored before the first split call


def copy(source, target, size, **options):
    """Stands for a compiled kernel, which takes the pointers of its tensors."""
    ctypes.memmove(target.data_ptr(), source.data_ptr(), size)


def benchmark(launch, quantiles=None):
    for _ in range(2 + dist.get_rank()):  # each rank goes by its own clock
        launch()
    return [1.0] * 3


def tuned_by_triton():
    import triton

    class Compiled:
        arg_names = ["source", "target", "size"]
        fn = run = staticmethod(copy)

    configs = [triton.Config({"BLOCK": size}) for size in (64, 128)]
    tune = triton.autotune(configs, ["size"], restore_value=["target"], do_bench=benchmark)
    kernel = tune(Compiled())

    def gate(x):
        target = torch.empty_like(x)
        kernel[(1,)](x, target.flatten(), x.nbytes)
        return target

    return gate


def tuned_by_hand():
    def gate(x):
        target = torch.empty_like(x)
        benchmark(lambda: copy(x, target, x.nbytes))
        return target

    return gate


@pytest.mark.thorough
def test_a_kernel_may_be_tuned_for_each_length(launch):
    gates = tuned_by_triton, tuned_by_hand, lambda: through_alias(tuned_by_triton())
    loops = [*map(training_with, gates), training_with(tuned_by_triton, reentrant=False)]
    (_, runs), _ = launch(compare, 2, [("DDP", loop) for loop in loops])
    (warning,) = runs[0][2]
    assert warning.startswith("a Triton kernel at")


EXTENSION = """
#include <ATen/core/Tensor.h>
#include <torch/csrc/utils/pybind.h>

at::Tensor square(at::Tensor x, at::Tensor out) {
    for (int64_t i = 0; i < x.numel(); i++)
        out.data_ptr<float>()[i] = x.data_ptr<float>()[i] * x.data_ptr<float>()[i];
    return out;
}

PYBIND11_MODULE(TORCH_EXTENSION_NAME, m) {
    m.def("square", &square);
    m.def("scale", [](at::Tensor x, int64_t factor) { return x.mul(factor); });
    m.def("cube", [](at::Tensor x) { return x.mul(square(x, x.new_empty(x.sizes()))); });
}
"""


def with_an_extension(folder):
    def loops_with(square, cube):
        def into_view(x):
            out = torch.empty_like(x)
            square(x.flatten(), out.flatten())
            return out

        gates = cube, into_view, through_alias(cube)
        return [training_with(lambda x=x: x, kind) for x in gates for kind in (None, False)]

    plain = loops_with(lambda x, out: out.copy_(x.detach() ** 2), lambda x: x * x.detach() ** 2)
    expected = [run(loop, "DDP") for loop in plain]
    set_variable(2)
    source = str(folder / "powers.cpp")
    powers = torch.utils.cpp_extension.load("powers", [source], build_directory=str(folder))
    warnings = []
    for loop, result in zip(loops_with(powers.square, powers.cube), expected, strict=True):
        actual = run(loop, "DDP")
        assert_same(actual, result, loop, "DDP", 2)
        warnings += actual.warnings
    assert [text.split()[0] for text in warnings] == ["cube", "square", "cube"]

    torch.compiler.substitute_in_graph(powers.cube, skip_signature_check=True)(lambda x: x**3)
    compiled = torch.compile(lambda x: powers.cube(x), backend="eager", fullgraph=True)
    assert compiled(torch.tensor(2.0)) == 8

    class Scaled(Net):
        """Of a hook that differs, only the result is compared. So this is in `forward`."""

        def forward(self, x):
            return powers.scale(super().forward(x), os.getpid())

    def by_process(job):
        model = job.wrap(Scaled)
        job.train(model, lambda x, _: error(model(x), x))

    with pytest.raises(seqsync.Error, match="scale"):
        run(by_process, "DDP")


@pytest.mark.prerelease
def test_a_cpp_extension_runs_on_whole_tensors(launch, tmp_path):
    (tmp_path / "powers.cpp").write_text(EXTENSION)
    launch(with_an_extension, tmp_path)


LIBRARY = """
import torch

def compiled(x, path):
    if not path.exists():
        path.write_text("a kernel")
    return x.sin()

class Kernel(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, folder):
        return compiled(x, folder / str(x.numel()))

class Saving(torch.autograd.Function):
    @staticmethod
    def forward(ctx, x, path):
        torch.save(x, path)
        return x.sin()
"""


@expecting(whole=True, warning="writes a file")
def filling_caches(job):
    library = importlib.import_module("compiling_kernels")
    with tempfile.TemporaryDirectory() as name:
        # Nothing shows that this function is a kernel, so its first call runs whole.
        model = job.wrap(lambda: Gated(lambda x: library.compiled(x, Path(library.home, "sin"))))
        library.home = name
        validate(job, model)
        with splitting():
            validate(job, model)
        job.train(model, lambda x, _: error(model(x), x), steps=1)

        model = job.wrap(lambda: Gated(lambda x: library.Kernel.apply(x, Path(library.home))))
        for tokens in (30, 40):
            with splitting():
                validate(job, model, tokens=tokens)

        model = job.wrap(lambda: Gated(lambda x: library.Saving.apply(x, Path(library.home, "x"))))
        validate(job, model)
        job.log.append(torch.load(Path(name, "x")).norm().item())


def test_a_kernel_library_may_write_to_its_cache(launch, tmp_path, monkeypatch):
    installed = tmp_path / "site-packages"
    installed.mkdir()
    (installed / "compiling_kernels.py").write_text(LIBRARY)
    monkeypatch.setattr(sys, "path", [*sys.path, str(installed)])
    launch(compare_all_lengths, [("DDP", filling_caches)])
