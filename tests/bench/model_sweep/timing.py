"""The cost of a rank against one process, and the step time against an earlier commit."""

import contextlib
import functools
import os
import statistics
import subprocess
import sys
import tempfile
import time
from pathlib import Path

import diffusers
import torch
import transformers
from result_rows import Target

import seqsync.torch
from model_sweep import catalogue, diffusion, language, measure
from model_sweep.ranks import Failure, Ranks
from model_sweep.report import TOP, row

# The last commit in which adapters, not the sharded tensor, served Llama and Wan.
BASE = "a3e76d3"
COST_TARGETS = {
    "HunyuanVideo": Target(0.65, reached=0.54, spread=0.30),
    "Qwen3.5": Target(0.65, reached=0.71, spread=0.42),
}
SPEED_TARGETS = {
    "Llama": Target(1.05, reached=1.04, spread=0.52),
    "Wan": Target(1.05, reached=1.16, spread=0.43),
    "padded Llama": Target(1.05, reached=1.02, spread=0.40),
}
DEADLINE_SECONDS, WARM_UP = 600, 2
TOKENS = 2048


def text(kind, **sizes):
    sizes |= dict(hidden_size=256, intermediate_size=704, head_dim=64, num_key_value_heads=4)
    sizes |= dict(vocab_size=1024, max_position_embeddings=TOKENS, initializer_range=0.02)
    ids = language.words(1, TOKENS)
    return language.causal(kind, **sizes)[0], {"input_ids": ids, "labels": ids}


def video(class_name, inputs, **sizes):
    sizes |= dict(num_attention_heads=4, attention_head_dim=64)
    inputs = diffusion.given(lambda: torch.randn(1, 4, TOKENS // 256, 32, 32), **inputs)
    return diffusion.build(getattr(diffusers, class_name), sizes, inputs)


def narrow_llama(layers=2):
    """Checkpointed, with the proportions of an 8B model that has 150,000 tokens."""
    torch.manual_seed(0)
    sizes = dict(vocab_size=37 * 64, hidden_size=64, intermediate_size=224)
    sizes |= dict(num_attention_heads=4, num_key_value_heads=1, max_position_embeddings=1 << 20)
    model = transformers.LlamaForCausalLM(
        transformers.LlamaConfig(num_hidden_layers=layers, **sizes)
    )
    model.gradient_checkpointing_enable()
    return model.train()


def documents():
    ids, positions = torch.randint(37 * 64, (1, 16384)), torch.arange(16384)[None] % 512
    return {"input_ids": ids, "labels": ids, "position_ids": positions, "use_cache": False}


MODELS = {
    "narrow Llama": lambda: (narrow_llama(), documents()),
    "HunyuanVideo": lambda: video(
        "HunyuanVideoTransformer3DModel", diffusion.GUIDED, rope_axes_dim=(16, 24, 24)
    ),
    "Qwen3.5": lambda: text("qwen3_5_text", linear_key_head_dim=64, linear_value_head_dim=64),
    "Llama": lambda: text("llama"),
    "Wan": lambda: video("WanTransformer3DModel", {}, ffn_dim=1024),
    "padded Llama": lambda: text("llama"),
}


@functools.cache
def _instance(name, split):
    model, inputs = catalogue.prepare(MODELS[name], padded=name.startswith("padded"))
    return seqsync.torch.parallelize(model) if split else model, inputs


def step(name, split):
    """Elapsed seconds, CPU seconds and the gradient norm."""
    model, inputs = _instance(name, split)
    model.zero_grad()
    start, cpu = time.perf_counter(), time.process_time()
    measure.loss_of(dict(measure.tensors(model(**inputs)))).backward()
    norm = torch.nn.utils.clip_grad_norm_(model.parameters(), 1e9).item()
    return time.perf_counter() - start, time.process_time() - cpu, norm


def saved_bytes(name, split):
    """Of the storages that autograd keeps for the backward pass, without parameters."""
    model, inputs = _instance(name, split)
    storages = {}

    def pack(tensor):
        storages[tensor.untyped_storage().data_ptr()] = tensor.untyped_storage()
        return tensor

    with torch.autograd.graph.saved_tensors_hooks(pack, lambda tensor: tensor):
        loss = measure.loss_of(dict(measure.tensors(model(**inputs))))
    for p in model.parameters():
        storages.pop(p.untyped_storage().data_ptr(), None)
    total = sum(storage.nbytes() for storage in storages.values())
    loss.backward()
    return total


def _ratios(name, rounds, ours, theirs):
    """Each contender returns its seconds and its gradient norm. They take turns at going first."""
    pairs = []
    for number in range(WARM_UP + rounds):
        order = 1 if number % 2 else -1
        (a, norm), (b, expected) = [contender() for contender in (ours, theirs)[::order]][::order]
        if not abs(norm - expected) <= 1e-4 * expected:
            raise Failure(f"{name} has gradient norm {norm}, not {expected}")
        pairs += [(a, b)] * (number >= WARM_UP)
    medians = map(statistics.median, zip(*pairs, strict=True))
    print("{}: {:.3f} s against {:.3f} s".format(name, *medians), flush=True)
    return [a / b for a, b in pairs]


def _cost_rows(ranks, name, rounds):
    ratios = _ratios(
        name,
        rounds,
        lambda: max(result[1:] for result in ranks.all(step, name, True)),
        lambda: ranks.first(step, name, False)[1:],
    )
    yield row(
        f"{name}, CPU time of one of 2 ranks against one process",
        ratios,
        "ratio",
        most=COST_TARGETS[name],
    )
    saved = max(ranks.all(saved_bytes, name, True)) / ranks.first(saved_bytes, name, False)
    yield row(
        f"{name}, saved activations of one of 2 ranks",
        [saved],
        "ratio",
        most=Target(0.55, reached=0.51),
    )


def cost_rows(rounds):
    for name in COST_TARGETS:
        with Ranks(2, DEADLINE_SECONDS) as ranks:
            yield from _cost_rows(ranks, name, rounds)


def serve_steps():
    """For each model that is named on stdin, prints the slower rank's seconds and its norm."""
    with Ranks(2, DEADLINE_SECONDS) as ranks:
        for line in sys.stdin:
            seconds, _, norm = max(ranks.all(step, line.strip(), True))
            print(seconds, norm, flush=True)


def _base_package(folder):
    if not folder:
        folder = TOP / ".cache" / "bench-base"
        if not (folder / "seqsync").exists():
            _install_base(folder)
    for pattern in ("seqsync/_native", "lib/python*/site-packages/seqsync/_native"):
        for native in folder.glob(pattern):
            return native.parent.absolute()
    raise Failure(f"{folder} has no installed seqsync")


def _install_base(folder):
    with tempfile.TemporaryDirectory() as sources:
        archive = subprocess.run(["git", "-C", TOP, "archive", BASE], stdout=subprocess.PIPE)
        if archive.returncode:
            raise Failure(f"commit {BASE} is not in this clone; git fetch --unshallow")
        subprocess.run(["tar", "-xC", sources], input=archive.stdout, check=True)
        pip = [sys.executable, "-m", "pip", "install", "--no-deps", "--target", folder, sources]
        if subprocess.run(pip).returncode:
            raise Failure(f"pip could not build commit {BASE}; name an installed copy with --base")


def _contender(stack, package):
    """Steps with this interpreter's libraries and the seqsync in the folder `package`."""
    path = stack.enter_context(tempfile.TemporaryDirectory())
    os.symlink(package, os.path.join(path, "seqsync"))
    server = subprocess.Popen(
        [sys.executable, Path(__file__).parent, "--serve-steps"],
        env=os.environ | {"PYTHONPATH": path},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    )
    stack.enter_context(server)

    def timed(name):
        print(name, file=server.stdin, flush=True)
        if not (answer := server.stdout.readline()):
            raise Failure(f"the step of {name} failed with {package}")
        return tuple(map(float, answer.split()))

    return timed


def speed_rows(rounds, base, targets=SPEED_TARGETS):
    packages = Path(seqsync.__file__).absolute().parent, _base_package(base)
    with contextlib.ExitStack() as stack:
        contenders = [_contender(stack, package) for package in packages]
        for name, most in targets.items():
            ratios = _ratios(name, rounds, *(functools.partial(c, name) for c in contenders))
            yield row(f"{name}, step time against commit {BASE}", ratios, "ratio", most=most)
