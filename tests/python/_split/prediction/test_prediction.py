"""Compares the predicted memory of whole calls with the allocator's peak on mock GPUs."""

import contextlib
import os
from typing import NamedTuple

import mock_gpu
import pytest
import torch
import torch.distributed as dist
import torch.nn.functional as F
from support.split.variable import set_variable
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch._split.model.watched import MARK
from seqsync.torch._split.prediction import head

LLAMA = "transformers.models.llama.modeling_llama"
WIDTH = 2048
HEADS = 16
MEASURED_TOKENS = 12000
LATER_TOKENS = 6000, 30000


class Case(NamedTuple):
    most: float = 1.5  # of predicted over real memory
    layers: int = 2
    checkpoints: str | None = "non-reentrant"
    autocasts: bool = False
    offloads: bool = False
    is_frozen: bool = False
    is_llama: bool = False


class Block(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Sequential(nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 3 * WIDTH))
        self.out = nn.Linear(WIDTH, WIDTH)
        self.mlp = nn.Sequential(
            nn.LayerNorm(WIDTH), nn.Linear(WIDTH, 4 * WIDTH), nn.GELU(), nn.Linear(4 * WIDTH, WIDTH)
        )

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, HEADS, -1)).permute(2, 0, 3, 1, 4)
        x = x + self.out(F.scaled_dot_product_attention(q, k, v).transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Transformer(nn.Module):
    def __init__(self, case):
        super().__init__()
        self.checkpoints = case.checkpoints
        self.embedding = nn.Embedding(100, WIDTH)
        self.blocks = nn.ModuleList(Block() for _ in range(case.layers))
        self.head = nn.Linear(WIDTH, 100)

    def forward(self, ids, _mask):
        x = self.embedding(ids)
        for block in self.blocks:
            if self.checkpoints and torch.is_grad_enabled():
                x = checkpoint(block, x, use_reentrant=self.checkpoints == "reentrant")
            else:
                x = block(x)
        return (self.head(x),)


def llama(case, vocabulary=100, width=WIDTH):
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=vocabulary,
        hidden_size=width,
        intermediate_size=3 * width,
        num_hidden_layers=case.layers,
        num_attention_heads=HEADS,
        num_key_value_heads=HEADS // 4,
        use_cache=False,
    )
    model = LlamaForCausalLM(config)
    if case.checkpoints:
        model.gradient_checkpointing_enable({"use_reentrant": case.checkpoints == "reentrant"})
    return model


def peak_of_call(model, case, tokens):
    """Only the later batches have padding, for which Llama builds a dense mask."""
    ids = torch.ones(1, tokens, dtype=torch.long, device="cuda")
    mask = torch.ones_like(ids)
    mask[:, -1] = tokens == MEASURED_TOKENS
    torch.cuda.reset_peak_memory_stats()
    before = torch.cuda.memory_allocated()
    hooks = torch.autograd.graph.save_on_cpu() if case.offloads else contextlib.nullcontext()
    with torch.autocast("cuda", torch.bfloat16, case.autocasts), hooks:
        loss = F.cross_entropy(model(ids, mask)[0][0].float(), ids[0])
    if torch.is_grad_enabled():
        loss.backward()
    return torch.cuda.max_memory_allocated() - before


def start(folder):
    os.environ.update(LOCAL_WORLD_SIZE="2")
    set_variable("auto")
    rank = int(os.environ["RANK"])
    dist.init_process_group("nccl", f"file://{folder}/store", rank=rank, world_size=2)


def ratios_of(case, folder):
    """Returns predicted over real memory for whole calls, with and without gradients."""
    start(folder)
    with torch.device("cuda"):
        module = llama(case) if case.is_llama else Transformer(case)
    module.to(torch.float32 if case.autocasts else torch.bfloat16)
    module.requires_grad_(not case.is_frozen).train(not case.is_frozen)
    student = nn.Linear(1, 1).cuda() if case.is_frozen else module
    student = nn.parallel.DistributedDataParallel(student)
    model = module if case.is_frozen else student
    with torch.set_grad_enabled(not case.is_frozen):
        for _ in range(2):  # DDP builds its buckets again in the second step.
            peak_of_call(model, case, MEASURED_TOKENS)
    watched = vars(module)[MARK]
    limits = watched.short_calls.limits(watched.module, not case.is_frozen)
    (demand,) = limits.demands()

    def ratio(tokens, has_gradients):
        """Beyond the measured length, the prediction assumes the square. These models have less."""
        with torch.set_grad_enabled(has_gradients):
            predicted = demand.bytes_of_whole(tokens, 1, False)
            return predicted / peak_of_call(model, case, tokens), demand.lengthening(tokens, 1)

    training = [] if case.is_frozen else [ratio(x, True) for x in LATER_TOKENS]
    inference = [ratio(x, False) for x in LATER_TOKENS]
    assert limits.demands() == [demand]  # so no longer call has had a turn
    return training, inference


CASES = {
    "checkpoints": Case(),
    "more layers": Case(layers=12),
    "no checkpoints": Case(layers=4, checkpoints=None),
    "reentrant": Case(checkpoints="reentrant"),
    "autocast": Case(autocasts=True),
    "autocast, no checkpoints": Case(layers=4, checkpoints=None, autocasts=True),
    "offloading": Case(offloads=True),
    "offloading, no checkpoints": Case(most=2, offloads=True, checkpoints=None),
    "frozen": Case(is_frozen=True),
    "llama": Case(is_llama=True),
    "llama, no checkpoints": Case(layers=4, checkpoints=None, is_llama=True),
    "llama, autocast": Case(layers=4, checkpoints=None, autocasts=True, is_llama=True),
    "llama, reentrant": Case(checkpoints="reentrant", is_llama=True),
    "llama, frozen": Case(is_frozen=True, is_llama=True),
}


@pytest.mark.cases(
    prerelease=[
        "more layers",
        "offloading, no checkpoints",
        "llama",
        "llama, no checkpoints",
        "llama, autocast",
        "llama, frozen",
    ],
    oldest=["checkpoints", "llama"],
)
@pytest.mark.thorough
@pytest.mark.parametrize("name", CASES)
def test_the_prediction_bounds_the_peak(gpus, tmp_path, name):
    case = CASES[name]
    env = mock_gpu.settings(without_values=True, longest_index=2 * max(LATER_TOKENS))
    imports = [LLAMA] if case.is_llama else []
    for training, inference in gpus(ratios_of, case, tmp_path, env=env, imports=imports):
        assert all(1 <= x <= case.most * longer for x, longer in training), training
        assert all(1 <= x <= 2 * longer for x, longer in inference), inference


def ratios_of_padded_pairs(folder):
    """Returns predicted over real memory for an encoder-decoder whose first batch has padding."""
    from transformers import BartConfig, BartForConditionalGeneration

    start(folder)
    config = BartConfig(vocab_size=100, encoder_layers=2, decoder_layers=2, use_cache=False)
    with torch.device("cuda"):
        module = BartForConditionalGeneration(config).bfloat16()
    model = nn.parallel.DistributedDataParallel(module)

    def peak(samples):
        ids = torch.ones(samples, 1024, dtype=torch.long, device="cuda")
        mask = torch.ones_like(ids)
        mask[1:, 768:] = 0
        torch.cuda.reset_peak_memory_stats()
        before = torch.cuda.memory_allocated()
        model(ids, mask, labels=ids[:, :96].clone()).loss.backward()
        return torch.cuda.max_memory_allocated() - before

    for _ in range(2):
        peak(8)
    (demand,) = vars(module)[MARK].short_calls.limits(module, True).demands()
    return [demand.bytes_of_whole(n * 1024, n, False) / peak(n) for n in (4, 16)]


@pytest.mark.thorough
def test_the_masks_of_a_padded_turn_count_once(gpus, tmp_path):
    env = mock_gpu.settings(without_values=True, longest_index=40_000)
    imports = ["transformers.models.bart.modeling_bart"]
    for ratios in gpus(ratios_of_padded_pairs, tmp_path, env=env, imports=imports):
        print(ratios)
        assert all(1 <= x <= 1.35 for x in ratios), ratios


def deferring_under_fsdp2(folder):
    from torch.distributed.fsdp import fully_shard

    start(folder)
    width = 64
    ids = torch.randint(width, (1, 100)).cuda()
    for vocabulary in (width, 3 * width):
        model = llama(Case(checkpoints=None), vocabulary, width).cuda()
        for module in (*model.model.layers, model):
            fully_shard(module)
        model(ids, labels=ids).loss.backward()  # The first call takes turns.
        model.zero_grad()
        heads = head.layers_like(model, (vocabulary, width))
        gradients = []
        for deferred in ((), heads):
            with head.deferring(deferred):
                loss = model(ids, labels=ids).loss
            loss.backward()
            gradients.append([p.grad.to_local() for p in model.parameters()])
            model.zero_grad()
        torch.testing.assert_close(*gradients)
        assert heads == (model.lm_head,)


@pytest.mark.prerelease
def test_layers_with_the_shape_of_the_head_are_not_deferred(gpus, tmp_path):
    gpus(deferring_under_fsdp2, tmp_path, imports=[LLAMA])
