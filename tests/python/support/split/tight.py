"""Draws training jobs of real width, for mock GPUs that are barely large enough for them."""

import contextlib
import random
from typing import NamedTuple

import mock_gpu
import torch
import torch.distributed as dist
import torch.nn.functional as F
from torch import nn
from torch.utils.checkpoint import checkpoint

from seqsync.torch._split.calls import fitting_facts
from seqsync.torch._split.reporting.training import training
from support.gpus import fully_shard, join
from support.split.variable import set_variable

T4, H100 = 75, 90
HEAD_SIZE = 64
LLAMA = "transformers.models.llama.modeling_llama"
LOSSES = {
    "llama": ("inside", "outside", "completions", "two calls", "teacher"),
    "denoiser": ("outside",),
    "scores": ("outside",),
    "transducer": ("inside",),
}


class Block(nn.Module):
    def __init__(self, width, stores_scores):
        super().__init__()
        self.stores_scores = stores_scores
        self.qkv = nn.Sequential(nn.LayerNorm(width), nn.Linear(width, 3 * width))
        self.out = nn.Linear(width, width)
        self.mlp = nn.Sequential(
            nn.LayerNorm(width), nn.Linear(width, 4 * width), nn.GELU(), nn.Linear(4 * width, width)
        )

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, -1, HEAD_SIZE)).permute(2, 0, 3, 1, 4)
        if self.stores_scores:
            y = (q @ k.mT).softmax(-1) @ v
        else:
            y = F.scaled_dot_product_attention(q, k, v)
        x = x + self.out(y.transpose(1, 2).flatten(2))
        return x + self.mlp(x)


class Encoder(nn.Module):
    def __init__(self, job):
        super().__init__()
        self.has_checkpoints = job.has_checkpoints
        self.first = nn.Linear(64, job.width)
        blocks = (Block(job.width, job.model == "scores") for _ in range(job.layers))
        self.layers = nn.ModuleList(blocks)
        self.last = nn.Linear(job.width, 64)

    def forward(self, x):
        x = self.first(x)
        for layer in self.layers:
            x = checkpoint(layer, x, use_reentrant=False) if self.has_checkpoints else layer(x)
        return self.last(x)


class Transducer(Encoder):
    """Its joiner has a vector for each pair of a frame and a label."""

    def __init__(self, job):
        super().__init__(job)
        self.labels = nn.Embedding(500, 64)
        self.joiner = nn.Linear(64, 500)

    def forward(self, x, labels):
        pairs = super().forward(x)[:, :, None] + self.labels(labels)[:, None]
        return -self.joiner(pairs.tanh()).float().log_softmax(-1)[..., 0].mean()


def llama(job):
    from transformers import LlamaConfig, LlamaForCausalLM

    config = LlamaConfig(
        vocab_size=job.vocabulary,
        hidden_size=job.width,
        intermediate_size=4 * job.width,
        num_hidden_layers=job.layers,
        num_attention_heads=job.width // HEAD_SIZE,
        num_key_value_heads=job.width // HEAD_SIZE // 4,
        tie_word_embeddings=job.seed % 2 == 0,
        use_cache=False,
    )
    model = LlamaForCausalLM(config)
    if job.has_checkpoints:
        model.activation_checkpointing_enable()
    return model


class Step(NamedTuple):
    peak: int  # of the allocator, with the memory of NCCL
    batches: int  # of this rank; a batch counts once for each call
    split_batches: int


class TightJob(NamedTuple):
    seed: int
    gpu: int
    model: str
    loss: str
    wrapper: str
    trains_all: bool
    has_checkpoints: bool
    autocasts: bool  # or else its weights have 16 bits
    width: int
    layers: int
    vocabulary: int
    accumulation: int
    resumes: bool  # and so has the optimizer's state from the start
    longest: int
    growth: float  # of the lengths, from the first step to the last
    spare: float  # the GPU's memory, over the least that the plain run or SEQSYNC_SPLIT=2 needs
    steps: int = 4

    @classmethod
    def draw(cls, seed):
        draw = random.Random(seed)
        model = draw.choice(["llama", *LOSSES])
        longest = draw.choice([1024, 2048, 4096, 8192, 16384])
        return cls(
            seed=seed,
            gpu=draw.choice([T4, H100]),
            model=model,
            loss=draw.choice(LOSSES[model]),
            wrapper=draw.choice(["DDP", "DDP", "FSDP2", "FSDP2", "none"]),
            trains_all=draw.random() < 0.7,
            has_checkpoints=draw.random() < 0.5,
            autocasts=draw.random() < 0.5,
            width=draw.choice([1024, 2048]),
            layers=draw.choice([2, 4, 6]),
            vocabulary=draw.choice([32000, 128256]),
            accumulation=draw.choice([1, 1, 2]),
            resumes=draw.random() < 0.4,
            longest=longest if model in ("llama", "denoiser") else min(longest, 4096),
            growth=draw.choice([1, 1.3, 2, 8]),
            spare=draw.uniform(1.05, 1.6),
        )

    @property
    def dtype(self):
        """A T4 has no fused attention for bfloat16, which some jobs use all the same."""
        return torch.float16 if self.gpu == T4 and self.seed % 3 else torch.bfloat16

    def settings(self, memory_mib):
        return mock_gpu.settings(
            capability=self.gpu,
            memory_mib=memory_mib,
            without_values=True,
            longest_index=2 * self.longest,
        )

    def build_net(self):
        make = {"llama": llama, "transducer": Transducer}.get(self.model, Encoder)
        with torch.device("meta"):
            net = make(self).to(torch.float32 if self.autocasts else self.dtype)
        net.to_empty(device="cuda").train()
        if self.model == "llama":
            net.tie_weights()
        for x in *net.parameters(), *net.buffers():
            x.detach().zero_()
        for p in () if self.trains_all else net.parameters():
            p.requires_grad_(p.ndim == 1)
        return net

    def build(self):
        net = self.build_net()
        if self.wrapper == "none":
            return net
        if self.wrapper == "DDP":
            return nn.parallel.DistributedDataParallel(net)
        mesh = dist.device_mesh.init_device_mesh("cuda", (dist.get_world_size(),))
        for module in *getattr(net, "model", net).layers, net:
            fully_shard(module, mesh=mesh)
        return net

    def length(self, step, batch):
        """In each step, one rank has the longest sample, and the other any from half of that."""
        most = self.longest / self.growth ** (1 - step / (self.steps - 1))
        draw = random.Random(f"{self.seed} {step} {batch}")
        shares = draw.sample([1, draw.choice([1, draw.uniform(0.5, 1)])], 2)
        return round(most * shares[dist.get_rank()])

    def loss_of(self, model, teacher, tokens):
        ids = torch.ones(1, tokens, dtype=torch.long, device="cuda")
        if self.model != "llama":
            dtype = torch.float32 if self.autocasts else self.dtype
            x = torch.zeros(1, tokens, 64, dtype=dtype, device="cuda")
            if self.model == "transducer":
                return model(x, ids[:, : tokens // 32])
            return F.mse_loss(model(x).float(), x.float())
        if self.loss == "inside":
            return model(ids, labels=ids).loss
        if self.loss == "outside":
            return F.cross_entropy(model(ids).logits[0].float(), ids[0])
        if self.loss == "two calls":
            chosen, rejected = (F.cross_entropy(model(ids).logits[0], ids[0]) for _ in range(2))
            return F.softplus(chosen - rejected)
        if self.loss == "teacher":
            with torch.no_grad():
                wanted = teacher(ids).logits.log_softmax(-1)
            found = model(ids).logits.log_softmax(-1)
            return F.kl_div(found, wanted, reduction="sum", log_target=True)
        kept = max(tokens**2 // (2 * self.longest), 1)  # They grow faster than the prompts.
        logits = model(ids, logits_to_keep=kept).logits
        return -logits.float().log_softmax(-1).gather(-1, ids[:, -kept:, None]).mean()

    def train(self, folder, value):
        """Runs the job with this `value` of SEQSYNC_SPLIT, or without it, and returns its steps."""
        join(folder)
        if value:
            set_variable(value)
            fitting_facts.for_small_call = lambda _: 0  # A run with a number shows the lowest peak.
        model = self.build()
        teacher = self.build_net().eval().requires_grad_(False) if self.loss == "teacher" else None
        trained = [p for p in model.parameters() if p.requires_grad]
        optimizer = torch.optim.AdamW(trained, fused=True)
        for p in trained if self.resumes else ():
            moments = {name: torch.zeros_like(p) for name in ("exp_avg", "exp_avg_sq")}
            optimizer.state[p] = moments | {"step": torch.ones((), device="cuda")}
        steps = []
        for step in range(self.steps):
            torch.cuda.reset_peak_memory_stats()
            earlier = training.batches, training.split_batches
            for batch in range(self.accumulation):
                skips = self.wrapper == "DDP" and batch < self.accumulation - 1
                with model.no_sync() if skips else contextlib.nullcontext():
                    with torch.autocast("cuda", self.dtype, self.autocasts):
                        loss = self.loss_of(model, teacher, self.length(step, batch))
                    loss.backward()
            for p in trained if self.wrapper == "none" else ():
                dist.all_reduce(p.grad)
            optimizer.step()
            optimizer.zero_grad()
            peak = torch.cuda.max_memory_allocated() + mock_gpu.nccl_bytes()
            steps.append(
                Step(peak, training.batches - earlier[0], training.split_batches - earlier[1])
            )
        return steps
