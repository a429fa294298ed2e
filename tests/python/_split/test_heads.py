"""Heads that are more than one linear layer keep their logits in blocks, and train as without."""

import functools
import os
from unittest import mock

import peft
import pytest
import torch
import transformers
from support.frameworks.trainers import SGD, padded, samples
from support.split import trainer_runs
from support.split.jobs import WIDTH, Net, compare, count, expecting
from support.tiny_models import tiny
from support.versions import needs
from torch import nn
from torch.multiprocessing.reductions import StorageWeakRef
from torch.nn import functional as F

from seqsync.torch._sharded.logits.head import Head
from seqsync.torch._split.outputs.logits.tensor import is_deferred
from seqsync.torch._split.outputs.logits.terms import heads_of

pytestmark = [pytest.mark.slow, pytest.mark.thorough]

CLASSES = 1 << 13
TOKENS = 51  # so that each chunk is too large to be gathered at once
FEATURES = 3 * WIDTH


def loss_of(logits):
    rows = logits.reshape(-1, logits.shape[-1])
    return F.cross_entropy(rows, torch.arange(len(rows), device=rows.device))


class Chunks(Net):
    """Returns a list of chunks, as torchtune and litgpt do. Each has fewer rows than features."""

    copies = 1  # of weights that the owner gets, or None if it gets the logits themselves

    def __init__(self):
        super().__init__()
        self.head = nn.Linear(FEATURES, CLASSES)

    def logits(self, hidden):
        return [self.head(rows) for rows in hidden.chunk(3, 1)]

    def loss(self, logits):
        return sum(map(loss_of, logits))

    def forward(self, x, with_loss):
        logits = self.logits(super().forward(x).repeat(1, 1, 3))
        count("whole and deferred", is_deferred(logits[0]))
        return logits, self.loss(logits) if with_loss else None


class JoinedChunks(Chunks):
    def logits(self, hidden):
        return [torch.cat([x / 2 for x in super().logits(hidden)], 1)]


class WriteBetweenChunks(Chunks):
    def logits(self, hidden):
        first, second = hidden.chunk(2, 1)
        logits = [self.head(first)]
        self.head.bias.data.neg_()
        logits.append(self.head(second))
        self.head.bias.data.neg_()
        return logits


class Lora(Chunks):
    """The adapter has a wider type than the head, as in PEFT."""

    copies = 2
    dtype = torch.float64

    def __init__(self):
        super().__init__()
        self.head.requires_grad_(False)
        self.lora = nn.Sequential(nn.Linear(FEATURES, 2), nn.Linear(2, CLASSES, bias=False))
        self.lora.to(self.dtype)

    def logits(self, hidden):
        return [(self.head(hidden) + self.lora(hidden.double()) * 2).float()]


class LoraInPlaceOnChunks(Lora):
    dtype = torch.float32

    def logits(self, hidden):
        chunks = []
        for rows in hidden.chunk(3, 1):
            logits = self.head(rows)
            logits += self.lora(rows)
            logits /= 0.7
            chunks.append(logits)
        return chunks


class Codebooks(Chunks):
    copies = 3

    def __init__(self):
        super().__init__()
        self.head = nn.ModuleList(nn.Linear(FEATURES, 1024) for _ in range(3))

    def logits(self, hidden):
        return [torch.stack([head(hidden) for head in self.head], 1) / 2]

    def loss(self, logits):
        """DDP needs a gradient for the codebook that this leaves out."""
        return sum(loss_of(logits[0][:, :, 1:][:, i].contiguous()) for i in (0, -1))


class CodebooksAsSamples(Codebooks):
    """MusicGen returns them so. Here each also has an input of its own."""

    def logits(self, hidden):
        codebooks = [head(hidden + i) for i, head in enumerate(self.head)]
        return [torch.stack(codebooks, 1).flatten(0, 1)]

    def loss(self, logits):
        return loss_of(logits[0][1]) + loss_of(logits[0][-1])


class CodebooksOfOneLayer(Chunks):
    copies = 4

    def logits(self, hidden):
        return [self.head(hidden).unflatten(-1, (4, -1))]

    def loss(self, logits):
        return loss_of(logits[0][:, :, 2])


class ComputedCodebooks(Codebooks):
    copies = None

    def logits(self, hidden):
        return [super().logits(hidden)[0].cumsum(1)]


class Shifted(Chunks):
    def logits(self, hidden):
        return [self.head(hidden)[:, 1:]]


def training(make, job):
    """The loss is outside the call, and then inside."""
    model = job.wrap(make)

    def step(_, number):
        batch = torch.cat([job.batch(TOKENS) for _ in range(2)])
        logits, loss = model(batch, with_loss=number == 2)
        loss = job.nets[0].loss(logits) if loss is None else loss
        if os.environ.get("SEQSYNC_SPLIT") and make.copies:
            assert all(map(is_deferred, logits)), (make, number)
            heads = heads_of(x.term for x in logits)
            assert len({x.operands[1].read().data_ptr() for x in heads}) == make.copies, make
        return loss

    job.train(model, step)


def cases(wrapper, models):
    return [(wrapper, functools.partial(training, make)) for make in models]


USUAL = Chunks, LoraInPlaceOnChunks, Codebooks
OTHERS = JoinedChunks, WriteBetweenChunks, Lora, CodebooksAsSamples, CodebooksOfOneLayer


@pytest.mark.prerelease
@pytest.mark.oldest
def test_ddp(launch):
    launch(compare, 2, cases("DDP", [*USUAL, *OTHERS, ComputedCodebooks]))


@pytest.mark.prerelease
@needs("torch", "2.6", "FSDP2 on CPUs")
def test_sharded_weights(launch, with_deepspeed):
    launch(compare, 2, cases("FSDP2", USUAL) + cases("FSDP1", [Chunks]) + cases("ZeRO-3", USUAL))


def with_short_batches(make):
    @expecting(whole=True)
    def loop(job):
        def step(_, number):
            tokens = 54 if number and job.rank else 300
            logits, loss = model(job.batch(tokens), with_loss=number == 2)
            return job.nets[0].loss(logits) if loss is None else loss

        model = job.wrap(make)
        job.train(model, step)

    return loop


@pytest.mark.daemon_route
def test_short_batches_beside_long_ones(launch):
    loops = [("DDP", with_short_batches(make)) for make in (*USUAL, Lora, Shifted)]
    _, (_, runs) = launch(compare, 2, loops)
    assert all(probes["whole and deferred"] >= 2 for probes, *_ in runs)  # a replay adds one


def musicgen(job):
    def make():
        sizes = {"hidden_size": WIDTH, "ffn_dim": WIDTH, "num_attention_heads": 2}
        config = transformers.MusicgenDecoderConfig(num_hidden_layers=2, dropout=0.0, **sizes)
        return transformers.MusicgenForCausalLM(config)

    def step(x, _):
        labels = (x[..., :8] * 1000).long().reshape(2, -1, 4) % 2048
        output = model(input_ids=labels.mT.flatten(0, 1), labels=labels)
        assert is_deferred(output.logits) == ("SEQSYNC_SPLIT" in os.environ)
        return output.loss + loss_of(output.logits)

    model = job.wrap(make, find_unused_parameters=True)
    job.train(model, step, steps=2)


@pytest.mark.prerelease
def test_musicgen(launch):
    launch(compare, 2, [("DDP", musicgen)])


def lora_of_peft(folder):
    """Trainer skips the padding, and the model computes its loss."""
    config = peft.LoraConfig(target_modules=["q_proj", "lm_head"], init_lora_weights=False)
    model = peft.get_peft_model(tiny(vocab_size=CLASSES, tie_word_embeddings=False), config)
    options = {"max_steps": 2, "per_device_train_batch_size": 3, "remove_unused_columns": False}
    arguments = transformers.TrainingArguments(folder, **SGD | options)
    trainer = transformers.Trainer(model, arguments, padded, samples())
    compute = Head.compute

    def only_narrow(head):
        assert len(head.weights[0]) < CLASSES
        return compute(head)

    with mock.patch.object(Head, "compute", only_narrow):
        return {"LoRA": trainer_runs.trained(trainer)}


@pytest.mark.prerelease
def test_a_lora_of_peft_on_padded_batches(launch, tmp_path):
    launch(trainer_runs.compare, lora_of_peft, tmp_path)


def evaluation(job):
    training(Chunks, job)
    net = job.nets[0].eval()
    with torch.no_grad():
        logits, _ = net(job.batch(1030), with_loss=False)
    if "SEQSYNC_SPLIT" in os.environ:
        (head,) = heads_of([logits[0].term])
        copy = StorageWeakRef(head.operands[1].read().untyped_storage())
        del logits, head
        assert copy.expired()


@pytest.mark.prerelease
def test_an_evaluation_leaves_no_copy_of_the_head(launch):
    launch(compare, 2, [("DDP", evaluation)])
