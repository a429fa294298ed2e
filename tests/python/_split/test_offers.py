"""Long calls that all ranks make take turns, in any wrapper or none. Other calls run whole."""

import atexit
import contextlib
import copy
import dataclasses
import functools
import io
import logging
import os
import queue
import random
import tempfile
import types
from concurrent.futures import ThreadPoolExecutor
from datetime import timedelta
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.split.jobs import PROBES, WIDTH, Net, compare, count, error, expecting, run
from support.split.loops import llama
from support.split.offered_calls import (
    Reporting,
    compare_all_lengths,
    failure_before_a_backward_pass,
    failure_in_a_backward_pass,
    frozen,
    hooks_that_average,
    open_file_and_checkpoint,
    splitting,
    steps_in_hooks,
    train,
    validate,
    validation_teacher_and_backbone,
)
from support.split.short import threshold
from support.split.variable import set_variable
from support.versions import has, needs
from torch import nn
from torch.nn.parallel import DistributedDataParallel

import seqsync.torch
from seqsync.torch._internals import compat
from seqsync.torch._split.model.failures import Failures
from seqsync.torch._split.prediction.planner import Planner
from seqsync.torch._split.waiting import offers
from seqsync.torch._transport.group import Group

pytestmark = pytest.mark.slow

thorough = pytest.mark.thorough
prerelease = pytest.mark.prerelease
needs_fsdp = needs("torch", "2.6", "FSDP2 on CPUs")
ALONE = "other ranks do not (make the call|run it)"


# The rule


def copy_of_a_model_that_is_wrapped_first(job):
    class Fresh(Net):
        """No optimizer has shown this class to seqsync before its wrapper."""

    torch.manual_seed(0)
    model = DistributedDataParallel(Fresh())
    job.watch(model.module)
    job.optimizers[model] = torch.optim.SGD(model.parameters(), 0.1)
    train(job, model)
    average = copy.deepcopy(model.module)
    assert vars(average).keys() == vars(Fresh()).keys()
    with splitting():
        validate(job, average)


def test_a_copy_is_plain_and_takes_turns(launch):
    launch(compare_all_lengths, [("DDP", copy_of_a_model_that_is_wrapped_first)])


@pytest.mark.thorough
@pytest.mark.daemon_route
@pytest.mark.oldest
def test_the_usual_calls(launch):
    cases = [("none", hooks_that_average), ("DDP", validation_teacher_and_backbone)]
    launch(compare_all_lengths, cases)


def sample_before_a_validation(job):
    model = job.wrap()
    train(job, model)
    for _ in range(2):
        if job.rank == 0:
            with torch.no_grad():
                job.nets[0].eval()(job.batch(16))
        with splitting():
            validate(job, model, tokens=200)
            validate(job, model, tokens=200)


def one_call_at_two_lines(job):
    model = job.wrap()
    train(job, model)
    with splitting(), torch.no_grad():
        if job.rank == 0:
            job.log.append(model.eval()(job.batch(200)).std().item())
        else:
            validate(job, model, tokens=200)


@pytest.mark.parametrize("size", [2, pytest.param(4, marks=prerelease)])
def test_offers_match_by_their_line(launch, size):
    def main():
        with threshold("20"):
            compare(size, [("DDP", sample_before_a_validation), ("DDP", one_call_at_two_lines)])

    launch(main, workers=size)


def teachers_in_wrappers(job):
    model = job.wrap()
    in_ddp = DistributedDataParallel(frozen(job).requires_grad_()).requires_grad_(False)
    averaged = torch.optim.swa_utils.AveragedModel(frozen(job))
    train(job, model)
    for teacher in in_ddp, averaged.module:
        with splitting():
            validate(job, teacher)


@thorough
def test_a_frozen_model_in_a_wrapper_takes_turns(launch):
    launch(compare_all_lengths, [("DDP", teachers_in_wrappers)])


def average_at_the_end_of_the_pass(job):
    model = job.wrap()

    def average():
        for p in model.parameters():
            dist.all_reduce(p.grad)

    queue_callback = torch.autograd.Variable._execution_engine.queue_callback
    model.first.bias.register_hook(lambda grad: 2 * grad)
    model.last.bias.register_hook(lambda _: queue_callback(average))
    job.backward(error(model(job.batch()), 1), model)
    job.optimizers[model].step()


def gradients_in_one_buffer(job):
    model = job.wrap()
    weights = list(model.parameters())
    buffer = torch.zeros(sum(p.numel() for p in weights))
    for p, part in zip(weights, buffer.split([p.numel() for p in weights]), strict=True):
        p.grad = part.view_as(p)
    for _ in range(2):
        job.backward(error(model(job.batch()), 1), model)
        dist.all_reduce(buffer)
        job.optimizers[model].step()
        buffer.zero_()


def logging_hook(job):
    model = job.wrap()

    def log(p):
        job.log.append(getattr(p.grad, "to_local", p.grad.detach)().norm().item())

    job.nets[0].last.weight.register_post_accumulate_grad_hook(log)
    train(job, model, steps=2)


@expecting(whole=True, warning="does not seem to average its gradients.*=single")
def never_averaged(job):
    model = job.wrap()
    for _ in range(3):
        job.backward(error(model(job.batch()), 1), model)
        job.optimizers[model].step()


def wrapped_after_a_call(job):
    net = job.wrap()
    train(job, net)
    model = DistributedDataParallel(net)
    job.optimizers[model] = job.optimizers[net]
    train(job, model)


def layers_in_a_dict(job):
    class WithDict(Net):
        def __init__(self):
            super().__init__()
            self.layers = nn.ModuleDict({str(i): block for i, block in enumerate(self.blocks)})
            del self.blocks
            self.blocks = tuple(self.layers.values())

    train(job, job.wrap(WithDict))


@thorough
@needs_fsdp
def test_wrappers_and_hooks(launch):
    alone = steps_in_hooks, gradients_in_one_buffer, never_averaged, wrapped_after_a_call
    cases = [("none", loop) for loop in (*alone, average_at_the_end_of_the_pass)]
    cases += [("DDP", logging_hook), ("FSDP2", logging_hook), ("FSDP2", layers_in_a_dict)]
    launch(compare_all_lengths, cases)


# Calls that run whole


@expecting(whole=True, warning="torch.autograd.grad repeats the call")
def guidance_on_one_rank(job):
    model = job.wrap()
    critic = frozen(job)
    x = job.batch().requires_grad_()
    with splitting():
        score = critic(x).mean()
    if job.rank == 0:
        job.log.append(torch.autograd.grad(score, x)[0].norm().item())
    train(job, model)


@expecting(whole=True, warning="can reach the queue|an activation through a hook|repeats the call")
def effects_that_a_turn_cannot_have(job):
    train(job, job.wrap())
    x = job.batch().requires_grad_()

    features = queue.Queue()
    teacher = frozen(job)
    teacher.first.register_forward_hook(lambda *args: features.put(args[2].std().item()))
    teacher(x.detach())
    job.log += features.queue

    taken = []
    critic = frozen(job)
    critic.first.register_forward_hook(lambda *args: taken.append(args[2]))
    job.log.append(torch.autograd.grad(critic(x).std(), taken)[0].norm().item())

    frozen(job)(x).std().backward(create_graph=True)
    job.log.append(x.grad.norm().item())


@expecting(whole=True, warning=f"short of memory|{ALONE}")
def one_batch_is_too_long(job):
    def run_out(module, args, y):
        if y.shape[1] > 90:
            raise torch.cuda.OutOfMemoryError("out of memory")

    model = job.wrap()
    job.nets[0].blocks[1].register_forward_hook(run_out)
    train(job, model)
    with contextlib.suppress(torch.cuda.OutOfMemoryError):
        validate(job, model, tokens=40 + 60 * job.rank)
    dist.barrier()
    with splitting():
        validate(job, model)


@expecting(whole=True)
def late_for_a_call_that_does_not_fit(job):
    """The validation is predicted to fit. Rank 1 comes once rank 0 has run out of memory in it."""
    has_variable = bool(os.environ.get("SEQSYNC_SPLIT"))

    def run_out(module, args, y):
        if has_variable and type(y) is torch.Tensor:
            compat.store_for("test").set("ran out", "")
            raise torch.cuda.OutOfMemoryError("out of memory")

    model = job.wrap()
    job.backward(model(job.batch(1100)).square().mean(), model)
    job.step(model)
    job.nets[0].blocks[1].register_forward_hook(run_out)
    if has_variable and job.rank == 1:
        compat.store_for("test").wait(["ran out"])
    validate(job, job.nets[0], tokens=1100)


@thorough
def test_a_late_rank_serves_a_call_that_was_predicted_to_fit(launch):
    launch(compare, 2, [("DDP", late_for_a_call_that_does_not_fit)])


@expecting(whole=True, warning="its turn has failed")
def failure_leaves_nothing_behind(job):
    class Caching(Net):
        def forward(self, x):
            hook = self.last.register_forward_hook(lambda *args: 2 * args[2])
            if self.cache is None:
                self.cache = types.SimpleNamespace(layer=self.first, features=self.first(x))
            if seqsync.torch.local_part(self.cache.features).shape != x.shape:
                raise RuntimeError("this model cannot be split")
            y = super().forward(x + self.cache.features)
            hook.remove()
            return y

    train(job, job.wrap())
    teacher = frozen(job, Caching)
    teacher.cache = None
    validate(job, teacher)


def test_a_failed_turn_leaves_nothing_behind(launch):
    launch(compare_all_lengths, [("DDP", failure_leaves_nothing_behind)])


@thorough
def test_an_offered_call_keeps_its_effects_and_errors(launch):
    cases = [("DDP", effects_that_a_turn_cannot_have), ("DDP", one_batch_is_too_long)]
    launch(compare_all_lengths, cases)


def compare_with_a_slow_plan(cases):
    """Rank 0 plans only once rank 1 has reached its next exchange, or has ended the job."""
    plan, numbers, abort = Planner.plan, Group.numbers, Failures.abort
    plans = 0

    def plan_last(*args):
        nonlocal plans
        plans += 1
        if dist.get_rank() == 0:
            compat.default_store().wait([f"past plan {plans}"], timedelta(seconds=60))
        return plan(*args)

    def let_rank_0_plan():
        compat.default_store().set(f"past plan {plans}", "")

    def tell_and_exchange(*args):
        let_rank_0_plan()
        return numbers(*args)

    def abort_and_tell(*args, **kwargs):
        abort(*args, **kwargs)
        let_rank_0_plan()

    with (
        mock.patch.object(Planner, "plan", plan_last),
        mock.patch.object(Group, "numbers", tell_and_exchange),
        mock.patch.object(Failures, "abort", abort_and_tell),
    ):
        return compare_all_lengths(cases)


@thorough
def test_an_offered_call_falls_back_while_a_rank_still_plans(launch):
    launch(compare_with_a_slow_plan, [("DDP", effects_that_a_turn_cannot_have)])


@pytest.mark.cases(prerelease=["4"])
@thorough
@pytest.mark.parametrize("workers", [2, 4])
def test_an_offered_call_falls_back(launch, workers):
    cases = [("none", failure_in_a_backward_pass), ("DDP", failure_before_a_backward_pass)]
    launch(compare_all_lengths, [*cases, ("DDP", guidance_on_one_rank)], workers=workers)


@expecting(warning="the script uses a KV cache|position_ids mark packed documents")
def default_cache(job):
    model = job.wrap(llama)
    ids = (job.batch()[..., 0] * 1000).long() % 1024
    job.train(model, lambda *_: model(ids, labels=ids).loss, steps=1)
    net = job.nets[0].eval()
    with torch.inference_mode():
        cache = net(ids).past_key_values
        assert ("Unasked" in type(cache).__name__) == bool(os.environ.get("SEQSYNC_SPLIT"))
        for each in copy.deepcopy(cache), net(ids).past_key_values:
            job.log.append(net(ids[:, :1], past_key_values=each).logits.std().item())
        positions = torch.arange(ids.shape[1])[None] % 10
        job.log.append(net(ids, position_ids=positions).logits.std().item())


def argument_written_in_inference_mode(job):
    class Filling(Net):
        def forward(self, x, out):
            return out.copy_(super().forward(x))

    model = job.wrap(Filling)
    job.train(model, lambda x, _: error(model(x, x.clone()), x), steps=1)
    with torch.inference_mode():
        x = job.batch()
        model(x, out := torch.zeros_like(x))
        job.log.append(out.std().item())


@thorough
def test_what_a_call_leaves_for_decoding(launch):
    cases = [("DDP", default_cache), ("DDP", argument_written_in_inference_mode)]
    launch(compare_all_lengths, cases)


def with_calls(value, is_split):
    @expecting(whole=True, warning="set SEQSYNC_SPLIT_CALLS=all")
    def loop(job):
        with mock.patch.dict(os.environ, SEQSYNC_SPLIT_CALLS=value):
            model = job.wrap()
            with splitting(is_split):
                validate(job, model, tokens=1100)
            with splitting():
                train(job, model)

    return loop


@thorough
@needs_fsdp
def test_the_variable_chooses_the_calls(launch):
    cases = [("FSDP2", with_calls("", False)), ("FSDP2", with_calls("all", True))]
    _, runs = launch(compare, 2, [*cases, ("DDP", with_calls("training", False))])[0]
    assert [len(warnings) for *_, warnings in runs] == [1, 0, 0]


@expecting(whole=True)
def short_calls(job):
    encoder, model = job.wrap(), job.wrap()
    for step in range(2):
        with splitting(step == 0):  # before any turn, nothing shows that its memory is negligible
            text = encoder(job.batch(20)).mean(1)
        job.backward(error(model(job.batch(500) + text), 0), model)
        job.step(encoder, model)
    with splitting(False):
        validate(job, model, tokens=300)
    with splitting():  # the rank with the short batch takes part
        validate(job, model, tokens=1100 if job.rank else 20)


@expecting(whole=True, warning=ALONE)
def large_logits_on_one_rank(job):
    model = job.wrap(lambda: nn.Sequential(Net(), nn.Linear(WIDTH, 1 << 15)))
    job.train(model, lambda x, _: model(x)[..., :9].square().mean(), steps=1)
    if job.rank == 0:
        with torch.no_grad():
            logits = job.nets[0](job.batch(2100))
            assert (type(logits) is torch.Tensor) != bool(os.environ.get("SEQSYNC_SPLIT"))
            job.log.append(logits.logsumexp(-1).mean().item())
            assert type(logits[:, -1].clone()) is torch.Tensor  # so it keeps no copy of the head
    dist.barrier()


@prerelease
def test_whole_calls_are_cheap(launch):
    launch(compare, 2, [("DDP", short_calls), ("DDP", large_logits_on_one_rank)])


# Obstacles


def collective_in_some_calls(job):
    model = job.wrap(Reporting)
    passes = []
    for step in range(5):
        before = PROBES.get("passes", 0)
        job.backward(error(model(job.batch(), reports=step in (0, 4)), 1), model)
        job.step(model)
        passes.append(PROBES["passes"] - before)
    # With turns for each layer, the model's own code runs once.
    assert (passes[1], passes[3]) == (1, 2 if os.environ.get("SEQSYNC_SPLIT") else 1)
    with torch.no_grad():
        job.log.append(model(job.batch(), reports=True).std().item())


@pytest.mark.cases(prerelease=["2"])
@thorough
@pytest.mark.parametrize("workers", [2, 4])
def test_an_obstacle_costs_only_what_it_must(launch, workers):
    cases = [("DDP", collective_in_some_calls), ("DDP", open_file_and_checkpoint)]
    lines, _ = launch(compare_all_lengths, cases, workers=workers)[0]
    assert any("each layer of Reporting its own turns, since the collective" in x for x in lines)


# Calls beside the training, on all ranks or on some

KINDS = "validation", "teacher", "critic", "unused critic"


@dataclasses.dataclass
class Calls:
    """Each kind of call in turn. Every other one is for all ranks, and `phase` says which."""

    phase: int
    whole = True
    warning = ALONE

    def __call__(self, job):
        model = job.wrap()
        teacher = frozen(job)
        train(job, model)
        everyone = range(dist.get_world_size())
        for i, kind in enumerate(KINDS, self.phase):
            is_for_all = i % 2 == 0 or (kind == "validation" and "FSDP" in job.wrapper)
            some = everyone[:1], everyone[1:], everyone[-1:]
            ranks = everyone if is_for_all else some[i % 3]
            with splitting() if is_for_all else contextlib.nullcontext():
                self.step(job, model, teacher, kind, job.rank in ranks)

    def step(self, job, model, teacher, kind, is_chosen):
        if kind == "validation" and is_chosen:
            with mock.patch.dict(os.environ, SEQSYNC_SPLIT_CALLS="all"):
                validate(job, model)
        x = job.batch()
        y = model(x)
        loss = error(y, teacher(x) if kind == "teacher" and is_chosen else x)
        if kind == "unused critic" or (kind == "critic" and is_chosen):
            score = error(teacher(y), 0)
            loss = loss + score if is_chosen else loss
        job.backward(loss, model)
        job.step(model)


@prerelease
@pytest.mark.parametrize("workers", [2, 4])
def test_each_kind_of_call_on_all_ranks_or_on_some(launch, workers):
    wrappers = "none", "DDP", "replicate", *["FSDP1", "FSDP2"] * has("torch", "2.6")
    cases = [(wrapper, Calls(i)) for i, wrapper in enumerate(wrappers, workers // 2)]
    launch(compare_all_lengths, cases, workers=workers)


def _race():
    """Most offers are withdrawn at once, while another rank may be about to accept them."""
    draw = random.Random(dist.get_rank())
    answers = []
    for _ in range(150):
        seconds = draw.choice([0, 0.002, 0.05])
        result = offers.offer("call", dist.get_world_size(), draw.random() < 0.3, seconds)
        answers.append((result.why_alone is None, result.needs_turns))
        dist.barrier()
    assert offers.offer("call", dist.get_world_size(), False, 60).why_alone is None
    return answers


@thorough
def test_all_ranks_get_the_same_answer(launch):
    first, *others = launch(_race, workers=3)
    assert others == [first, first]


class Detector(nn.Module):
    """Its tokens come from a convolution, and a fixed number of queries attend to them."""

    def __init__(self):
        super().__init__()
        self.stem = nn.Conv1d(WIDTH, WIDTH, 3)
        self.queries = nn.Parameter(torch.randn(1, 20, WIDTH))
        self.first = nn.Linear(WIDTH, WIDTH)
        self.attention = nn.MultiheadAttention(WIDTH, 2, batch_first=True)

    def forward(self, x):
        x = self.stem(x.mT).mT
        count("tokens", x.numel())
        count("own tokens", seqsync.torch.local_part(x).numel())
        return self.attention(self.first(self.queries), x, x)[0]


def validation_of_a_detector(job):
    model = job.wrap(Detector)
    job.backward(error(model(job.batch(1100)), 1), model)
    job.step(model)
    with splitting():
        validate(job, model, tokens=2000)


@thorough
def test_few_queries_do_not_make_a_long_call_short(launch):
    launch(compare, 2, [("DDP", validation_of_a_detector)])


class DroppingLayer(nn.Module):
    def __init__(self):
        super().__init__()
        self.q, self.k, self.v = (nn.Linear(32, 32, bias=False) for _ in range(3))

    def forward(self, x, values):
        projected = self.q(x), self.k(x), self.v(values)
        heads = [y.unflatten(-1, (2, 16)).transpose(1, 2) for y in projected]
        y = nn.functional.scaled_dot_product_attention(*heads, dropout_p=0.5 * self.training)
        return y.transpose(1, 2).flatten(2)


class LinearInValues(nn.Module):
    def __init__(self):
        super().__init__()
        self.layers = nn.ModuleList([DroppingLayer(), DroppingLayer()])

    def forward(self, x, values):
        return self.layers[0](x, values) + self.layers[1](x, values)


def assert_gradient_has_the_same_masks(job, ranks):
    """A linear function equals its gradient times its input, if both use the same masks."""
    model = frozen(job, LinearInValues).train()
    values = torch.rand(1, 1100, 32, requires_grad=True)
    loss = model(torch.randn(1, 1100, 32), values).sum()
    if job.rank in ranks:
        (grad,) = torch.autograd.grad(loss, values)
        assert (grad * values).sum().item() == pytest.approx(loss.item(), rel=1e-4)
    dist.barrier()
    return loss.item()


@expecting(warning="attention dropout|set SEQSYNC_SPLIT_CALLS=all")
def gradient_with_attention_dropout(job):
    train(job, job.wrap())
    job.log.append(assert_gradient_has_the_same_masks(job, [0]))
    with torch.random.fork_rng([]), mock.patch.dict(os.environ, SEQSYNC_SPLIT_CALLS="all"):
        assert_gradient_has_the_same_masks(job, [0, 1])


@expecting(whole=True, warning="repeats the call")
def gradient_with_large_masks(job):
    train(job, job.wrap())
    x = job.batch().requires_grad_()
    with mock.patch("seqsync.torch._sharded.rules.random.DRAWN_MAX", 10), splitting():
        score = frozen(job).train()(x).std()
    job.log.append(torch.autograd.grad(score, x)[0].norm().item())


@pytest.mark.thorough
def test_a_backward_pass_has_the_dropout_masks_of_its_call(launch):
    loops = gradient_with_attention_dropout, gradient_with_large_masks
    launch(compare_all_lengths, [("DDP", loop) for loop in loops])


class Talking(Net):
    def forward(self, x, file=None):
        y = super().forward(x)
        print(y.std().item())
        logging.getLogger("model").info("%f", y.max())
        if file:
            with open(file, "a") as stream:
                print(y.min().item(), file=stream)
        return y


def model_that_writes(job):
    model = job.wrap(Talking)
    logger = logging.getLogger("model")
    logger.setLevel(logging.INFO)
    with contextlib.redirect_stdout(io.StringIO()) as text, tempfile.NamedTemporaryFile() as file:
        logger.handlers = [logging.StreamHandler(text)]
        job.train(model, lambda x, step: job.gathered(error(model(x), x), step), steps=2)
        validate(job, model)
        job.log += map(float, text.getvalue().split())
        with torch.no_grad():
            model(job.batch(), file.name)
        job.train(model, lambda x, _: error(model(x, file.name), x), steps=1)
        job.log += map(float, file.read().split())


@pytest.mark.thorough
def test_a_model_prints_logs_and_writes_once(launch):
    launch(compare_all_lengths, [("DDP", model_that_writes)])


class MemoryBank(Net):
    """Uses its queue only when that is full, which is after the first call."""

    def __init__(self):
        super().__init__()
        self.bank = queue.Queue(4)

    def forward(self, x):
        y = super().forward(x)
        oldest = self.bank.get_nowait() if self.bank.full() else 0
        self.bank.put(y.detach().mean((0, 1)))
        return y + oldest


@expecting(whole=True, warning="can reach the queue bank")
def model_with_a_bank(job):
    model = job.wrap(MemoryBank)
    job.train(model, lambda x, _: error(model(x), x), steps=6)


@thorough
@pytest.mark.parametrize("wrapper", ["DDP", "FSDP2"])
def test_a_result_may_depend_on_a_queue(launch, wrapper):
    launch(compare_all_lengths, [(wrapper, model_with_a_bank)])


class Pooling(Net):
    def __init__(self):
        super().__init__()
        self.pool = queue.Queue()

    def forward(self, x):
        scratch = torch.empty(70_000) if self.pool.empty() else self.pool.get()
        y = super().forward(x) * scratch.fill_(2).mean()
        self.pool.put(scratch)
        return y


def model_with_a_pool_of_buffers(job):
    model = job.wrap(Pooling)
    job.train(model, lambda x, _: error(model(x), x), steps=5)
    job.log.append(job.nets[0].pool.qsize())


class Prefetching(Net):
    """Has a thread prepare a value for the next call."""

    def __init__(self):
        super().__init__()
        self.workers = ThreadPoolExecutor(1)
        self.ready = queue.Queue()
        self.ready.put(2.0)

    def forward(self, x):
        gain = self.ready.get(timeout=10)
        y = super().forward(x) * gain
        self.workers.submit(self.ready.put, gain)
        return y


def model_with_a_queue_for_its_thread(job):
    model = job.wrap(Prefetching)
    job.train(model, lambda x, _: error(model(x), x), steps=5)
    job.nets[0].workers.shutdown()
    job.log.append(job.nets[0].ready.qsize())


@prerelease
def test_the_layers_of_a_model_with_a_queue_are_split(launch):
    loops = model_with_a_pool_of_buffers, model_with_a_queue_for_its_thread
    launch(compare_all_lengths, [("DDP", loop) for loop in loops])


@expecting(whole=True, warning="the hook on first.weight would see partial gradients")
def hooks_in_zero(job):
    engine = job.wrap()
    norms = []

    def clip(grad):
        norms.append(grad.norm().item())
        return grad.clamp(-0.01, 0.01)

    engine.module.last.weight.register_hook(clip)
    with splitting():
        train(job, engine, steps=2)
    engine.module.first.weight.register_post_accumulate_grad_hook(lambda _: norms.append(1))
    train(job, engine)
    job.log += norms


@expecting(whole=True, warning="the hook on last.weight would see partial gradients")
def function_of_pytorch_as_a_hook(job):
    engine = job.wrap(gradient_clipping=0)
    clip = functools.partial(nn.utils.clip_grad_value_, clip_value=0.01)
    engine.module.last.weight.register_post_accumulate_grad_hook(clip)
    train(job, engine)


@thorough
def test_hooks_on_weights_under_zero(launch, with_deepspeed):
    cases = [("ZeRO-1", hooks_in_zero), ("ZeRO-2", hooks_in_zero)]
    launch(compare_all_lengths, [*cases, ("ZeRO-1", function_of_pytorch_as_a_hook)])


class ReturningWeight(Net):
    def forward(self, x):
        return super().forward(x), self.last.bias


def leaf_among_outputs(job):
    model = job.wrap(ReturningWeight)
    job.nets[0].last.register_full_backward_hook(lambda *_: None)
    job.train(model, lambda x, _: error(*model(x)), steps=1)
    with torch.no_grad(), splitting():
        job.log.append(error(*model(job.batch())).item())


def test_a_call_without_gradients_has_no_backward_pass(launch):
    launch(compare_all_lengths, [("DDP", leaf_among_outputs)])


@expecting(warning=ALONE)
def hidden_states_on_one_rank_first(job):
    """transformers installs its hooks at the first such call, and notes that on the model."""
    model = job.wrap(llama)
    ids = (job.batch()[..., 0] * 1000).long() % 1024
    if job.rank == 0:
        with torch.no_grad():
            job.nets[0](ids, output_hidden_states=True)
    dist.barrier()
    for _ in range(2):
        out = model(ids, labels=ids, output_hidden_states=True)
        job.log += [x.std().item() for x in out.hidden_states]
        job.backward(out.loss, model)
        job.step(model)


@thorough
def test_a_lone_call_does_not_change_the_hidden_states_of_later_ones(launch):
    launch(compare_all_lengths, [("DDP", hidden_states_on_one_rank_first)])


def warnings_of_a_call_after_rank_1_has_ended(end):
    def loop(job):
        train(job, job.wrap())
        model = Net()
        if job.rank == 1:
            end()
            return
        model(job.batch(80).requires_grad_()).sum().backward()

    set_variable(2)
    with threshold("0"):
        return run(loop, "DDP").warnings


@pytest.mark.parametrize("end", [dist.destroy_process_group, atexit._run_exitfuncs])
def test_a_call_waits_for_no_rank_that_has_ended(launch, end):
    (warning,), _ = launch(warnings_of_a_call_after_rank_1_has_ended, end)
    assert "rank 1 has gone on without it" in warning
