"""Calls beside the training call, which must keep their results whether they take turns or not.

Each function takes a `KeepingJob`. These loops guard any rule that splits more calls.
"""

import copy
import gc
import pickle
import weakref

import torch
import torch.distributed as dist
from torch import nn
from torch.utils.data import DataLoader

from support.split.jobs import WIDTH, error
from support.split.loops import llama

LONG = 1100  # tokens of a call that is worth splitting


class Stack(nn.Module):
    """This model counts nothing, so that it compiles as one graph."""

    def __init__(self):
        super().__init__()
        self.blocks = nn.ModuleList(Attention() for _ in range(2))

    def forward(self, x):
        for block in self.blocks:
            x = block(x)
        return x


class Attention(nn.Module):
    def __init__(self):
        super().__init__()
        self.qkv = nn.Linear(WIDTH, 3 * WIDTH)
        self.out = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        q, k, v = self.qkv(x).unflatten(-1, (3, 2, -1)).permute(2, 0, 3, 1, 4)
        y = nn.functional.scaled_dot_product_attention(q, k, v)
        return x + self.out(y.transpose(1, 2).flatten(2)).tanh()


class Other(Stack):
    """This class differs from that of the trained model."""


def frozen(make=Other, seed=7):
    torch.manual_seed(seed)
    return make().eval().requires_grad_(False)


def steps(job, loss_of=lambda model, x: error(model(x), 0), count=3, make=Stack):
    """Trains a model, and yields the number and the batch of each step after that step."""
    model = job.wrap(make)
    for step in range(count):
        x = job.batch(LONG)
        job.backward(loss_of(model, x), model)
        job.step(model)
        yield step, x


def keep(job, y):
    job.results.append(torch.tensor(y.detach().numpy()))
    return y


@torch.no_grad()
def look(job, model, x):
    return keep(job, model(x))


def wait_unseen(job, step, writer):
    """Waits for the `writer` outside all process groups, as a script does for a file."""
    if job.rank == writer:
        job.store.set(str(step), "written")
    job.store.wait([str(step)])


def teacher_and_copies(job):
    teacher = frozen()
    for _, x in steps(job, lambda model, x: error(model(x), look(job, teacher, x))):
        look(job, copy.deepcopy(job.nets[0]), x)


def a_new_copy_in_each_step(job):
    for _, x in steps(job, count=20):
        look(job, copy.deepcopy(job.nets[0]), x[:, :64])


def vae_and_text_encoder(job):
    from diffusers import AutoencoderKLWan
    from transformers import T5Config, T5EncoderModel

    vae = frozen(lambda: AutoencoderKLWan(base_dim=4, z_dim=4, dim_mult=[1] * 4, num_res_blocks=1))
    config = T5Config(vocab_size=64, d_model=16, d_kv=8, d_ff=16, num_layers=2, num_heads=2)
    encoder = frozen(lambda: T5EncoderModel(config))
    for _ in steps(job, count=2):
        look(job, lambda clip: vae.encode(clip).latent_dist.sample(), torch.randn(1, 3, 9, 32, 32))
        look(job, lambda ids: encoder(ids)[0], torch.randint(64, (1, 226)))


def encoders_are_deleted(job):
    encoders = {77: frozen(), LONG: frozen()}
    for _, x in steps(job, count=1):
        for tokens in encoders:
            look(job, encoders[tokens], x[:, :tokens])
    alive = weakref.WeakValueDictionary(encoders)
    gc.disable()
    encoders.clear()
    assert list(alive) == [], "only the garbage collector would free these encoders"
    gc.enable()


def encoder_in_a_loader_worker(job):
    encoder = frozen()
    for _, x in steps(job, count=2):
        look(job, encoder, x)
        keep(job, *DataLoader(x, num_workers=1, collate_fn=lambda rows: encoder(torch.stack(rows))))


def one_rank_samples_longer(job):
    for _, x in steps(job, count=2):
        for _ in range(4 + job.rank):
            x = look(job, job.nets[0], x) / 2 + torch.randn_like(x)


def alone_beside_a_barrier_a_call_and_a_file(job):
    for step, x in steps(job, count=4):
        for _ in range(2 if job.rank == 0 else 0):
            look(job, job.nets[0], x[:, :64])
        if step == 0:
            dist.barrier()
        elif step == 2:
            wait_unseen(job, step, writer=0)


def alone_beside_backward(job):
    teacher = frozen(Stack)

    def loss_of(model, x):
        return error(model(x), look(job, teacher, x) if job.rank == 0 else x)

    list(steps(job, loss_of))


def ranks_call_different_models(job):
    teachers = frozen(Stack), frozen(seed=8)
    for step, x in steps(job):
        look(job, teachers[(job.rank + step) % 2], x)


def ranks_choose_among_experts_of_one_class(job):
    experts = frozen(), frozen(seed=8)
    choices = job.rank, 0, 1 - job.rank, 0, 1
    for step, x in steps(job, count=len(choices)):
        look(job, experts[choices[step]], x)


def teacher_differs_in_one_row(job):
    teacher = frozen()
    for step, x in steps(job, count=8):
        if step == 6:
            teacher.blocks[0].qkv.weight.data[40, 1:5] += job.rank
        look(job, teacher, x)


def each_rank_trains_its_own_probe(job):
    probe = frozen().train().requires_grad_()
    optimizer = torch.optim.SGD(probe.parameters(), 0.1)
    for _, x in steps(job):
        error(probe(x), 0).backward()
        optimizer.step()
        optimizer.zero_grad()
    keep(job, nn.utils.parameters_to_vector(probe.parameters()))


def validation_without_no_grad(job):
    for step, x in steps(job):
        keep(job, job.nets[0].eval()(x))
        job.nets[0].train()
        wait_unseen(job, step, writer=step % 2)


def critic_counts_on_one_rank(job):
    critic = frozen()

    def loss_of(model, x):
        y = model(x)
        score = error(critic(y), 0)
        return error(y, 0) + (score if job.rank == 0 else 0)

    list(steps(job, loss_of))


def critic_is_called_in_some_steps(job):
    critic = frozen()
    is_called = iter([True, job.rank == 0, job.rank == 1, True])

    def loss_of(model, x):
        return error(critic(model(x)) if next(is_called) else model(x), 0)

    list(steps(job, loss_of, count=4))


def decoding_from_the_default_cache(job):
    def ids(x):
        return (x[:, :200, 0] * 1000).long() % 1024

    for _, x in steps(job, lambda model, x: model(ids(x), labels=ids(x)).loss, 2, llama):
        with torch.no_grad():
            output = job.nets[0](ids(x))
            for _ in range(2 + job.rank):
                token = output.logits[:, -1:].argmax(-1)
                output = job.nets[0](token, past_key_values=output.past_key_values)
                keep(job, output.logits)


class Cached(Stack):
    memory = None

    def forward(self, x, start=None):
        x = super().forward(x)
        if start is None:
            return x
        end = start + x.shape[1]
        self.memory[:, start:end] = x
        return x + self.memory[:, :end].mean(1, keepdim=True)


def cache_in_the_model(job, mode=torch.no_grad):
    for _, x in steps(job, count=2, make=Cached):
        net = job.nets[0]
        with mode():
            net.memory = torch.zeros(1, 8192, WIDTH)
            keep(job, net(x, 0))
            keep(job, net(x[:, :1], LONG))
            net.memory = None


def cache_in_inference_mode(job):
    cache_in_the_model(job, torch.inference_mode)


class Unsplittable(Stack):
    """Its evaluation fails on the shards of one rank, as a custom kernel may."""

    def forward(self, x):
        x = super().forward(x)
        if not self.training and type(x) is not torch.Tensor and dist.get_rank() == 1:
            raise TypeError("this kernel needs a plain tensor")
        return x + torch.randn_like(x)


def evaluation_would_fail_in_a_turn(job):
    for _, x in steps(job, make=Unsplittable):
        net = job.nets[0]
        look(job, net.eval(), x)
        net.train()
        if job.wrapper == "FSDP2":
            net.reshard()


def compiled_teacher_and_critic(job):
    graphs = []

    def backend(graph, _):
        graphs.append(graph)
        return graph

    torch.compiler.reset()
    critic = frozen(seed=8)
    score = torch.compile(lambda y: error(critic(y), 0), backend=backend, fullgraph=True)
    teacher = torch.compile(frozen(), backend=backend, fullgraph=True)
    for _, x in steps(job, lambda model, x: score(model(x)), count=2):
        look(job, teacher, x[:, :77])
    job.log.append(len(graphs))
    assert b"seqsync" not in pickle.dumps(critic)


def compiled_long_teacher(job):
    torch.compiler.reset()
    teacher = torch.compile(frozen(), backend="eager", fullgraph=True)
    for _, x in steps(job, count=2):
        look(job, teacher, x)


USUAL = teacher_and_copies, encoders_are_deleted, alone_beside_backward
RARE = (
    a_new_copy_in_each_step,
    vae_and_text_encoder,
    encoder_in_a_loader_worker,
    one_rank_samples_longer,
    alone_beside_a_barrier_a_call_and_a_file,
    ranks_call_different_models,
    ranks_choose_among_experts_of_one_class,
    teacher_differs_in_one_row,
    each_rank_trains_its_own_probe,
    validation_without_no_grad,
    critic_counts_on_one_rank,
    critic_is_called_in_some_steps,
    decoding_from_the_default_cache,
    cache_in_the_model,
    cache_in_inference_mode,
    evaluation_would_fail_in_a_turn,
    compiled_teacher_and_critic,
    compiled_long_teacher,
)
