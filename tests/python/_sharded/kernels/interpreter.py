"""Runs real Triton kernels on the CPU, in Triton's interpreter.

Import this before anything imports Triton. It changes the process for good.
"""

import ast
import math
import os
from types import SimpleNamespace

os.environ["TRITON_INTERPRET"] = "1"

import numpy as np
import torch
import triton.language as tl
from triton.language.extra import libdevice
from triton.runtime import autotuner, interpreter

launched = SimpleNamespace(programs=0)


def launch_as_on_a_gpu():
    """A kernel gets `data_ptr()` of each tensor instead of a copy, and floats as float32."""
    convert = interpreter._implicit_cvt

    def convert_floats(value):
        if type(value) is not float:
            return convert(value)
        handle = interpreter.TensorHandle(np.array([value], np.float32), tl.float32)
        return tl.tensor(handle, tl.float32)

    interpreter._implicit_cvt = convert_floats
    interpreter.GridExecutor._init_args_hst = lambda self, args, kwargs: (args, kwargs)
    interpreter.GridExecutor._restore_args_dev = lambda *_: None


def count_programs():
    set_grid = interpreter.interpreter_builder.set_grid_dim

    def counted(*grid):
        launched.programs += math.prod(grid)
        set_grid(*grid)

    interpreter.interpreter_builder.set_grid_dim = counted


def tune_nothing():
    """Keeps the configuration with the smallest blocks, since timing them needs a GPU."""
    initialize = autotuner.Autotuner.__init__

    def block_size(config):
        return math.prod(x for x in config.kwargs.values() if type(x) is int)

    def with_one_config(self, *args, **kwargs):
        initialize(self, *args, **kwargs)
        self.configs = sorted(self.configs, key=block_size)[:1]

    autotuner.Autotuner.__init__ = with_one_config


def make_loop_variables_tensors():
    """They are on a GPU. The interpreter converts what is assigned, so `i = i` is enough."""

    def visit_for(self, loop):
        if ast.unparse(loop.iter).startswith(("range(", "tl.range(")):
            name = loop.target.id
            loop.body.insert(0, ast.parse(f"{name} = {name}").body[0])
        return self.generic_visit(loop)

    interpreter.ASTTransformer.visit_For = visit_for


def make_comparisons_boolean():
    """The interpreter gives them the type of their operands, so a broadcast one is no mask."""
    binary_op = interpreter.InterpreterBuilder.binary_op

    def typed(self, left, right, operator):
        result = binary_op(self, left, right, operator)
        is_boolean = result.data.dtype == np.bool_
        return interpreter.TensorHandle(result.data, tl.int1) if is_boolean else result

    interpreter.InterpreterBuilder.binary_op = typed


def sort_with_numpy():
    """Triton's sorting network takes seconds in the interpreter."""

    def sort(x, dim=-1):
        return tl.tensor(interpreter.TensorHandle(np.sort(x.handle.data, dim), x.dtype), x.type)

    tl.sort = sort


def patch_language_once():
    """The interpreter does it again in each call of a helper, which takes most of its time."""
    interpreter._patch_lang(SimpleNamespace(__globals__={"tl": tl, "core": tl.core}))
    interpreter._patch_lang = lambda function: SimpleNamespace(restore=lambda: None)


def add_what_a_gpu_has():
    libdevice.rsqrt = lambda x: 1 / tl.sqrt(x)
    libdevice.log1p = lambda x: tl.log(1 + x)
    libdevice.expm1 = lambda x: tl.exp(x) - 1
    libdevice.tanh = lambda x: 1 - 2 / (tl.exp(2 * x) + 1)
    torch.cuda.device.__enter__ = lambda self: None
    torch.cuda.device.__exit__ = lambda self, *exception: None
    torch.cuda.get_device_properties = lambda device=None: SimpleNamespace(
        name="interpreter", multi_processor_count=2, major=8, minor=0, warp_size=32
    )


launch_as_on_a_gpu()
count_programs()
tune_nothing()
make_loop_variables_tensors()
make_comparisons_boolean()
sort_with_numpy()
patch_language_once()
add_what_a_gpu_has()
