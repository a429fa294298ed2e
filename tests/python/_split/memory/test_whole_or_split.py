"""A training call takes turns from its first step on, unless they would raise its peak."""

import pytest
import torch
import torch.nn.functional as F
from support.gpus import WITHOUT_VALUES, join, warned
from support.split.jobs import (
    PROBES,
    WIDTH,
    Block,
    Job,
    Net,
    compare,
    compare_on_gpus,
    count,
    error,
    expecting,
)
from support.split.variable import set_variable
from support.versions import needs_fsdp

from seqsync.torch import local_part

pytestmark = pytest.mark.slow

CHUNK = 128
OUTWEIGHS = "to copy more memory than it saves: its argument"


def in_eval_mode(job):
    """`compare` asserts that the tokens of its one step were split."""
    model = job.wrap()
    model.eval()
    job.train(model, lambda x, _: error(model(model(x)), x), steps=1)


def with_a_small_cache(job):
    model = job.wrap(Prefixed)
    model.eval()
    job.train(model, lambda x, _: error(model(x, [[job.batch(1)]]), x), steps=1)


class Inspected(Block):
    """In eval mode, a turn fails in it on rank 0 alone, while the others go to the next layer."""

    def forward(self, x):
        x = super().forward(x)
        if not self.training and torch.distributed.get_rank() == 0:
            self.deviation = x.std().item()
        return x


class InspectedNet(Net):
    def __init__(self):
        super().__init__()
        self.blocks.insert(1, Inspected())


@expecting(warning="its turn has failed")
def validation_with_gradients_first(job):
    model = job.wrap(InspectedNet)
    model.eval()
    job.log += [model(job.batch()).mean().item() for _ in range(2)]
    PROBES.clear()  # so that `compare` asserts that the training is split
    model.train()
    job.train(model, lambda x, _: error(model(x), x), steps=2)


IN_EVAL_MODE = in_eval_mode, with_a_small_cache, validation_with_gradients_first


@pytest.mark.thorough
@needs_fsdp
def test_a_sharded_model_in_eval_mode(launch):
    launch(compare, 2, [("FSDP2", loop) for loop in IN_EVAL_MODE])


@needs_fsdp
@pytest.mark.thorough
def test_eval_mode_in_two_groups(launch):
    launch(compare, 2, [("FSDP2", loop) for loop in IN_EVAL_MODE], workers=4)


@pytest.mark.prerelease
def test_eval_mode_with_zero(launch, with_deepspeed, monkeypatch):
    """ZeRO-2 has no vote between layers, so rank 0 may wait until the timeout."""
    monkeypatch.setenv("SEQSYNC_STEP_TIMEOUT", "30s")
    launch(compare, 2, [(x, loop) for x in ("ZeRO-2", "ZeRO-3") for loop in IN_EVAL_MODE])


class Streaming(Net):
    def forward(self, x, memories, start):
        x = self.first(x)
        end = start + x.shape[1]
        for block, (keys, values) in zip(self.blocks, memories, strict=True):
            keys[:, start:end] = values[:, start:end] = x.detach()
            x = block(x + F.scaled_dot_product_attention(x, keys[:, :end] * 1, values[:, :end] * 1))
        return self.last(x)


@expecting(whole=True, warning=f"{OUTWEIGHS} memories has 64.0 MiB")
def rollout(job):
    model = job.wrap(Streaming)
    memories = [[torch.zeros(1, 1 << 18, WIDTH, device=job.device) for _ in "kv"] for _ in range(2)]
    chunks = [model(job.batch(CHUNK), memories, i * CHUNK) for i in range(3)]
    job.backward(torch.cat(chunks).square().mean(), model)
    job.step(model)


@pytest.mark.prerelease
def test_both_with_fsdp1(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, [("FSDP1", loop) for loop in (*IN_EVAL_MODE, rollout)])


def peak_of_rollout():
    torch.cuda.reset_peak_memory_stats()
    rollout(Job("DDP", "cuda"))
    return torch.cuda.max_memory_allocated()


class Prefixed(Net):
    def forward(self, x, past):
        return super().forward(x + past[0][0][:, :1])


class WithScores(Net):
    def forward(self, x, past):
        keys, values = past[0]
        return super().forward((self.first(x) @ keys.mT).softmax(-1) @ values)


def check_peaks(folder):
    join(folder)
    plain = peak_of_rollout()
    set_variable(2)
    with warned() as texts:
        assert peak_of_rollout() <= 1.01 * plain
    assert len(texts) == 1 and OUTWEIGHS in texts[0], texts

    job = Job("DDP", "cuda")
    PROBES.clear()
    job.wrap(Prefixed)(
        job.batch(1 << 18), [[job.batch(1 << 17) for _ in "kv"] for _ in range(2)]
    ).sum().backward()
    assert PROBES["own tokens"] < 0.6 * PROBES["tokens"]  # since this turn saves more

    model = job.wrap(WithScores)  # whose first call shows that it keeps far more than was estimated
    past = [[job.batch(1 << 17) for _ in "kv"] for _ in range(2)]
    with warned() as texts:
        for _ in range(3):
            PROBES.clear()
            model(job.batch(4096), past).sum().backward()
    assert PROBES["own tokens"] < 0.6 * PROBES["tokens"]
    assert not any(OUTWEIGHS in text for text in texts), texts

    # Three tensors of scores need 6 GiB, so even the first call fits only in a turn.
    torch.cuda.empty_cache()
    torch.cuda.set_per_process_memory_fraction((5 << 30) / torch.cuda.mem_get_info()[1])
    PROBES.clear()
    job.wrap(WithScores)(job.batch(4096), past).sum().backward()
    assert PROBES["own tokens"] < 0.6 * PROBES["tokens"]


@pytest.mark.prerelease
def test_a_cache_raises_no_peak(gpus, tmp_path):
    gpus(check_peaks, tmp_path, env=WITHOUT_VALUES)


class WithTable(Net):
    def forward(self, x, table):
        return super().forward(x + table[0])


@expecting(whole=True, warning=f"{OUTWEIGHS} table")
def large_table(job):
    model = job.wrap(WithTable)
    table = torch.ones(1 << 19, WIDTH)
    job.train(model, lambda x, _: error(model(x, table), x), steps=2)


def test_any_large_argument_is_known_after_one_turn(launch):
    for _, ((split, _, texts),) in launch(compare, 2, [("DDP", large_table)]):
        assert split["passes"] == 3 + 1 and len(texts) == 1


class TimeFirst(Net):
    """Takes [tokens, samples, features] and stores its attention scores, as XLM does."""

    def forward(self, x):
        x = self.first(x.transpose(0, 1))
        for block in self.blocks:
            q, k, v = block.qkv(x).chunk(3, -1)
            x = x + block.out((q @ k.mT).softmax(-1) @ v)
        count("tokens", x.shape[:2].numel())
        count("own tokens", local_part(x).shape[:2].numel())
        return self.last(x)


def longer_validation(job):
    """It has as many tokens as a training batch, but four times the scores."""
    model = job.wrap(lambda: TimeFirst(12))
    job.train(model, lambda *_: error(model(job.batch(2400).view(300, 8, WIDTH)), 1), steps=2)
    PROBES.clear()
    with torch.no_grad():
        job.log.append(error(model(job.batch(2400).view(1200, 2, WIDTH)), 1).item())


@pytest.mark.thorough
def test_the_first_axis_may_have_the_tokens(launch):
    launch(compare, 2, [("DDP", longer_validation)])
