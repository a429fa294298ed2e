"""The loops of the other tests with NCCL, CUDA's streams and its allocator, and what they keep."""

import gc
import math
import os

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import WITHOUT_VALUES, fully_shard, join
from support.seeds import seeds_from
from support.split import drawn, loops, short, states
from support.split.jobs import WIDTH, Job, Net, cases, compare_on_gpus, error, expecting
from support.split.variable import flat_state, set_variable
from support.versions import needs
from torch import nn

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.thorough]


# The loops in which streams matter: they copy, wait, draw or send beside the passes.
GROUPS = {
    "loops": cases(
        "DDP",
        loops.several_calls,
        loops.offloaded_activations,
        loops.scaled_float16,
        loops.modes_of_the_script,
        loops.communication_hook,
        loops.collective_between_the_layers,
        loops.language_model,
    ),
    # On GPUs, DDP keeps its own group, and autograd's thread repeats a checkpointed call.
    "autograd": cases("DDP", loops.static_graph, loops.checkpoint_of_the_model),
    "states": cases(
        "DDP",
        states.generators_of_the_model,
        states.checkpoints_draw_again,
        states.block_swapping,
        states.unusual_arguments,
        states.experts_and_swapping_in_a_replay,
        short.mixed_in_a_replay,
    ),
    "FSDP2": cases("FSDP2", loops.checkpoints, loops.no_sync, short.mixed),
}


@pytest.mark.cases(prerelease=["loops", "FSDP2"])
@pytest.mark.parametrize("name", GROUPS)
def test_loops(gpus, tmp_path, name):
    gpus(compare_on_gpus, tmp_path, 2, GROUPS[name], imports=["accelerate.accelerator"])


@pytest.mark.prerelease
@pytest.mark.oldest
def test_a_relay_and_a_replay(gpus, tmp_path):
    functions = loops.zero_grad_and_accumulation, loops.gather_in_some_steps
    gpus(compare_on_gpus, tmp_path, 2, [(x, y) for x in ("DDP", "FSDP2") for y in functions])


@pytest.mark.prerelease
def test_drawn_loops_in_two_groups(gpus, tmp_path):
    scripts = drawn.drawn(seeds_from(0, 4), ("DDP", "FSDP2"))
    gpus(compare_on_gpus, tmp_path, 2, scripts, nodes=2, workers=2)


class Scale(nn.Module):
    """It computes in float32, as many norms do, so its gradient has that dtype."""

    def __init__(self):
        super().__init__()
        self.weight = nn.Parameter(torch.ones(WIDTH))

    def forward(self, x):
        return (self.weight * x.float()).to(x.dtype)


@expecting(tolerance=1e-2)  # for bfloat16
def with_reduce_dtype(job):
    """As in verl: weights and sums in float32, passes in bfloat16, and accumulation."""
    from torch.distributed._composable.fsdp import MixedPrecisionPolicy

    def make():
        net = Net(reentrant=False).cuda()
        net.last = nn.Sequential(Scale().cuda(), net.last)
        for module in (*net.blocks, net):
            fully_shard(module, mp_policy=MixedPrecisionPolicy(torch.bfloat16, torch.float32))
        return net

    model = job.wrap(make, wrapper="none")
    for i in range(6):
        x = job.batch()
        with job.no_sync(model, i == 2):
            job.backward(job.gathered(error(model(x), x), i == 4), model)
        if i % 2:
            job.step(model)


def mixes_gradients(folder):
    """Returns whether FSDP2 has copied gradients of two dtypes in one call."""
    with mock_gpu.tracing() as trace:
        compare_on_gpus(folder, 2, [("FSDP2", with_reduce_dtype)])
    copies = [x.operands[:-1] for x in trace.launches if x.name == "fsdp::chunk_cat_mixed_dtype"]
    return any(len({x.bytes // math.prod(x.shape) for x in each}) == 2 for each in copies)


@pytest.mark.prerelease
@needs("torch", "2.16", "FSDP2's copy of mixed gradients")
def test_fsdp2_with_a_reduce_dtype(gpus, tmp_path):
    assert all(gpus(mixes_gradients, tmp_path))


def with_memory_options(folder):
    os.environ.update(SEQSYNC_KEEP_ATTENTION="1", SEQSYNC_TILE_TOKENS="8")
    compare_on_gpus(folder, 2, [("DDP", loops.with_tiles)])


@pytest.mark.prerelease
@needs("torch", "2.12", "compiling a split model")
def test_compiled_and_tiled_models(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("DDP", loops.compiled_around_the_wrapper)])
    (tmp_path / "nccl").unlink(missing_ok=True)
    gpus(with_memory_options, tmp_path)


def with_zero(folder):
    functions = loops.accumulation, loops.skipping_a_nan, loops.language_model, short.mixed
    compare_on_gpus(folder, 2, [(x, y) for x in ("ZeRO-2", "ZeRO-3") for y in functions])


@pytest.mark.prerelease
@pytest.mark.gpu(library="deepspeed")
def test_zero(gpus, tmp_path):
    gpus(with_zero, tmp_path, env={"DS_ACCELERATOR": "cuda"})


def language_model(**options):
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 512, "intermediate_size": 2048, "num_attention_heads": 4}
    return LlamaForCausalLM(LlamaConfig(vocab_size=32768, num_hidden_layers=4, **sizes, **options))


def denoiser():
    layers = (nn.TransformerEncoderLayer(512, 4, 2048, 0.0, batch_first=True) for _ in range(4))
    return nn.Sequential(nn.Linear(16, 512), nn.Sequential(*layers), nn.Linear(512, 16))


def from_logits(model, x):
    ids = torch.randint(32768, x.shape[:2], device="cuda")
    return nn.functional.cross_entropy(model(ids).logits[:, :-1].mT, ids[:, 1:])


def peak(make, loss_of, replays):
    """Returns that of an accumulating step, without the weights and their gradients."""
    job = Job("DDP", "cuda")
    model = job.wrap(make)
    for step in range(3):
        if step == 2:
            before = torch.cuda.memory_allocated()
            torch.cuda.reset_peak_memory_stats()
        job.gathered(loss := loss_of(model, job.batch(32768)), replays)
        loss.backward()
    own = torch.tensor(torch.cuda.max_memory_allocated() - before, device="cuda")
    dist.all_reduce(own, dist.ReduceOp.MAX)
    return own.item()


@short.threshold(0)
def shares_of_memory(folder):
    join(folder)
    denoising = denoiser, lambda model, x: error(model(x), x)
    cases = [(*denoising, False), (*denoising, True), (language_model, from_logits, False)]
    plain = [peak(*case) for case in cases]
    set_variable(dist.get_world_size())
    return [peak(*case) / expected for case, expected in zip(cases, plain, strict=True)]


@pytest.mark.prerelease
@pytest.mark.parametrize("workers, target", [(2, 0.6), (4, 0.35)])
def test_the_peak_of_the_fullest_rank(gpus, tmp_path, workers, target):
    shares, *_ = gpus(shares_of_memory, tmp_path, workers=workers, env=WITHOUT_VALUES)
    print("relay, replay, loss from the logits:", *(f"{share:.2f}" for share in shares))
    assert max(shares) <= target


def peak_of_mixed_lengths(make, loss_of):
    """The later batches are up to a share of the first, so some run whole."""
    job = Job("DDP", "cuda")
    model = job.wrap(make)
    gc.collect()
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    for lengths in (
        (16384, 16384),
        (16384, 16384),
        (16384, 8192),
        (8192, 5000),
        (5000, 900),
        (800, 700),
    ):
        loss_of(model, job.batch(lengths[job.rank])).backward()
    return torch.cuda.max_memory_allocated() - before, seqsync.torch.explain(model).batches.whole


def with_own_loss(model, x):
    ids = torch.randint(32768, x.shape[:2], device="cuda")
    return model(ids, labels=ids, use_cache=False).loss


def with_two_calls(model, x):
    return error(model(x), 1) + error(model(x[:, : x.shape[1] // 2]), 1)


def peaks_over_turns(folder):
    join(folder)
    set_variable(2)
    cases = [(denoiser, lambda model, x: error(model(x), x)), (denoiser, with_two_calls)]
    for kernel in ("sdpa", "eager"):
        cases.append((lambda x=kernel: language_model(attn_implementation=x), with_own_loss))
    with short.threshold(0):
        in_turns = [peak_of_mixed_lengths(*case)[0] for case in cases]
    found = [peak_of_mixed_lengths(*case) for case in cases]
    return [(peak / most, whole) for (peak, whole), most in zip(found, in_turns, strict=True)]


@pytest.mark.prerelease
def test_whole_batches_do_not_raise_the_peak(gpus, tmp_path):
    env = WITHOUT_VALUES | mock_gpu.settings(memory_mib=8000)  # A turn needs over 1/16 of it.
    for by_case in gpus(peaks_over_turns, tmp_path, env=env):
        print(by_case)
        assert all(ratio <= 1.02 and whole >= 2 for ratio, whole in by_case)


def peak_of_evaluation(folder):
    import transformers

    ids = torch.randint(32768, (8192,))
    rows = [{"input_ids": x, "labels": x} for x in (ids, ids[:6000])]
    arguments = transformers.TrainingArguments(folder, per_device_eval_batch_size=1, report_to=[])
    trainer = transformers.Trainer(
        language_model(), arguments, eval_dataset=rows, compute_metrics=lambda _: {},
        preprocess_logits_for_metrics=lambda logits, _: logits.argmax(-1),
    )  # fmt: skip
    before = torch.cuda.memory_allocated()
    torch.cuda.reset_peak_memory_stats()
    trainer.evaluate()
    return torch.cuda.max_memory_allocated() - before


def share_of_evaluation(folder):
    join(folder)
    plain = peak_of_evaluation(folder)
    set_variable(2)
    return peak_of_evaluation(folder), plain


@pytest.mark.prerelease
def test_the_peak_of_an_evaluation_with_an_argmax(gpus, tmp_path):
    imports = ["transformers.trainer"]
    peaks = gpus(share_of_evaluation, tmp_path, imports=imports, env=WITHOUT_VALUES)
    split, plain = zip(*peaks, strict=True)
    print(f"evaluation: {max(split) / max(plain):.2f}")
    assert max(split) <= 0.6 * max(plain)


def with_sharded_trainer(folder):
    import transformers
    from support.frameworks.trainers import SGD, assert_same, padded, samples
    from support.tiny_models import tiny

    def run():
        options = SGD | {"use_cpu": False, "fsdp": True, "eval_strategy": "steps", "eval_steps": 2}
        arguments = transformers.TrainingArguments(folder, **options, fsdp_config={"version": 2})
        model = tiny()
        start = flat_state(model)
        trainer = transformers.Trainer(model, arguments, padded, samples(), samples()[:4])
        trainer.train()
        change = flat_state(model).cpu() - start
        return {"FSDP2": (trainer.state.log_history, change.numpy())}, model

    join(folder)
    expected, _ = run()
    set_variable(2)
    actual, model = run()
    assert_same(actual, expected)
    assert seqsync.torch.explain(model).split_share > 0.9


@pytest.mark.prerelease
@needs("transformers", "5.0", "this form of its options")
def test_trainer_with_fsdp(gpus, tmp_path):
    gpus(with_sharded_trainer, tmp_path, imports=["transformers.trainer"])
