"""What training loops do around a model's call. Each function takes a `Job`."""

import copy
import os

import torch
import torch.distributed as dist
import torch.distributed.nn
import torch.nn.functional as F
from torch import nn
from torch.distributed.algorithms.ddp_comm_hooks import default_hooks
from torch.utils._python_dispatch import TorchDispatchMode
from torch.utils.checkpoint import checkpoint

import seqsync.torch
from support.split.jobs import WIDTH, Net, error, expecting


def denoising(job, make=Net):
    model = job.wrap(make)
    job.train(model, lambda x, _: error(model(x + torch.randn_like(x)), x))


def checkpoints(job):
    denoising(job, lambda: Net(reentrant=False))


def reentrant_checkpoints(job):
    denoising(job, lambda: Net(reentrant=True))


def accumulation(job, skips_sync=False):
    model = job.wrap(accumulation=2)
    for i in range(4):
        with job.no_sync(model, skips_sync and i % 2 == 0):
            x = job.batch()
            job.backward(error(model(x), x), model)
            if i % 2 or job.is_zero or job.wrapper == "accelerate":
                job.step(model)


def no_sync(job):
    accumulation(job, skips_sync=True)


def sync_chosen_after_the_call(job):
    model = job.wrap()
    for i in range(4):
        loss = error(model(job.batch()), 1)
        with job.no_sync(model, i % 2 == 0):
            job.backward(loss, model)
        if i % 2:
            job.step(model)


def second_call_without_sync(job):
    """The first call has asked for an average, and the second does not cancel that."""
    model = job.wrap()

    def loss_of(x, _):
        loss = error(model(x), x)
        with model.no_sync():
            return loss + error(model(job.batch()), 1)

    job.train(model, loss_of, steps=2)


@expecting(tolerance=1e-2)
def scaled_float16(job):
    """The first scale overflows, so that step must be skipped."""
    model = job.wrap()
    scaler = torch.amp.GradScaler(job.device.type, 2.0**30, backoff_factor=2.0**-20)
    for _ in range(3):
        x = job.batch()
        with torch.autocast(job.device.type, torch.float16):
            loss = error(model(x).float(), x)
        scaler.scale(loss).backward()
        scaler.step(job.optimizers[model])
        scaler.update()
        model.zero_grad()
        job.log.append(scaler.get_scale())


@expecting(tolerance=3e-2)
def bfloat16(job):
    model = job.wrap(lambda: Net(reentrant=False))

    def loss_of(x, step):
        with torch.autocast(job.device.type, torch.bfloat16):
            return job.gathered(error(model(x).float(), x), step == 1)

    job.train(model, loss_of)


@expecting(whole=True)
def several_calls(job):
    model = job.wrap()

    def loss_of(x, _):
        y = job.batch(50)
        first = error(model(y), y)
        with torch.no_grad():
            reference = error(model(x), x)
        return -F.logsigmoid(first - 3 * error(model(model(x)), x) + reference)

    job.train(model, loss_of, steps=2)


def gan(job):
    generator = job.wrap()
    critic = job.wrap()
    for _ in range(2):
        real = job.batch()
        fake = generator(torch.randn_like(real))
        scores = F.softplus(critic(fake.detach())) + F.softplus(-critic(real))
        job.backward(scores.mean(), critic)
        job.step(critic)
        job.backward(F.softplus(-critic(fake)).mean() + error(fake, real), generator)
        job.step(generator)
        critic.zero_grad()


def frozen_critic(job):
    generator = job.wrap()
    critic = job.wrap()
    for _ in range(2):
        critic.requires_grad_(False)
        loss = F.softplus(-critic(generator(job.batch()))).mean()
        critic.requires_grad_(True)
        job.backward(loss, generator)
        job.step(generator)
        job.backward(F.softplus(critic(job.batch())).mean(), critic)
        job.step(critic)


def gradient_penalty(job):
    """Split attention has no second derivative, so this critic is convolutional."""

    def layer():
        return nn.Sequential(nn.Conv1d(WIDTH, WIDTH, 3, padding=1), nn.Tanh())

    model = job.wrap(lambda: nn.Sequential(layer(), layer()))
    for _ in range(2):
        x = job.batch().mT.requires_grad_()
        score = model(x).mean()
        (slope,) = torch.autograd.grad(score, x, create_graph=True)
        job.backward(score + 100 * slope.square().sum(), model)
        job.step(model)


def adaptive_weight(job):
    """As in VQGAN, the loss depends on the gradient of the last layer."""
    model = job.wrap()

    def loss_of(x, _):
        y = model(x)
        (grad,) = torch.autograd.grad(y.abs().mean(), job.nets[0].last.weight, retain_graph=True)
        return error(y, x) + grad.norm() * y.abs().mean()

    job.train(model, loss_of, steps=2)


def backward_to_named_weights(job):
    model = job.wrap()
    critic = job.wrap(find_unused_parameters=True)
    for _ in range(2):
        with critic.no_sync():
            critic(model(job.batch())).square().mean().backward(inputs=list(model.parameters()))
        job.log.append(sum(p.grad is not None for p in critic.parameters()))
        job.step(model)


def models_before_and_after(job):
    """Each has a wrapper of its own, and the first feeds both the model and the loss."""
    wrapper = job.wrapper if job.wrapper == "FSDP2" else "DDP"
    before, after = (job.wrap(lambda: nn.Linear(WIDTH, WIDTH), wrapper=wrapper) for _ in range(2))
    model = job.wrap()
    job.train(model, lambda x, _: error(after(model(y := before(x))), y), (before, after))


def weights_outside_the_call(job):
    """As with `inputs_embeds`, and with a head that the loss applies itself."""
    model = job.wrap()
    net = job.nets[0]
    job.train(model, lambda x, _: error(net.last(model(net.first(x))), x))


def head_in_the_loss(job):
    def make():
        net = Net()
        net.head = nn.Linear(WIDTH, WIDTH)
        return net

    model = job.wrap(make)
    job.train(model, lambda x, _: error(job.nets[0].head(model(x)), x))


def contrastive_loss(job):
    model = job.wrap()

    def loss_of(x, _):
        y = model(x).mean(1)
        return torch.cat(torch.distributed.nn.all_gather(y)).mm(y.T).logsumexp(0).sum()

    job.train(model, loss_of)


class Contrastive(nn.Module):
    def __init__(self):
        super().__init__()
        self.backbone = Net()

    def forward(self, x):
        y = self.backbone(x).mean(1)
        return torch.cat(torch.distributed.nn.all_gather(y)).mm(y.T).logsumexp(0).sum()


def contrastive_loss_in_the_model(job):
    model = job.wrap(Contrastive)
    job.train(model, lambda x, _: model(x))


@expecting(whole=True, warning="needs the batches of all ranks at once")
def collective_between_the_layers(job):
    class Counting(Net):
        def forward(self, x):
            dist.all_reduce(tokens := torch.tensor(x.shape[1], device=x.device))
            return super().forward(x).square().sum() / tokens

    model = job.wrap(Counting)
    job.train(model, lambda x, _: model(x) / WIDTH)


@expecting(whole=True)
def validation_on_rank_0(job):
    """It has forgotten `no_grad`."""
    model = job.wrap()
    for _ in range(2):
        job.train(model, lambda x, _: error(model(x), x), steps=2)
        if job.rank == 0:
            job.log.append(model.eval()(job.batch()).mean().item())
            job.log.append(job.nets[0].train()(job.batch()).mean().item())
            model.train()


@expecting(whole=True, warning="other ranks do not make the call at")
def training_call_on_rank_0(job):
    model = job.wrap()
    for round_ in range(2):
        job.train(model, lambda x, _: error(model(x), x), steps=2)
        for _ in range(2 if job.rank == round_ == 0 else 0):
            with model.no_sync():
                job.log.append(model(job.batch()).mean().item())
        dist.barrier()


def second_names_on_rank_0(job):
    """Sockeye's rank 0 keeps a decoder in the model, which it builds of the model's own layers."""
    model = job.wrap()
    (net,) = job.nets
    for name in "before_training", "later":
        if job.rank == 0:
            setattr(net, name, nn.Sequential(net.first, net.last))
        job.train(model, lambda x, _: error(model(x), x), steps=1)


def training_in_eval_mode(job):
    model = job.wrap().eval()
    job.train(model, lambda x, _: error(model(x), x))


def forward_called_directly(job):
    model = job.wrap()
    job.train(model, lambda x, _: error(model.forward(x), x))


def backbone_called_directly(job):
    model = job.wrap(lambda: nn.Sequential(Net(), nn.Tanh()))
    job.train(model, lambda x, _: error(model(x), job.nets[0][0](x.flip(1))))


def skipping_a_nan(job):
    model = job.wrap()
    for step in range(4):
        x = job.batch() * (torch.nan if (step, job.rank) == (1, 1) else 1)
        loss = error(model(x), x)
        dist.all_reduce(is_bad := loss.isnan().float())
        if not is_bad:
            job.backward(loss, model)
            job.step(model)


def all_skip_a_batch(job, steps_anyway=False):
    """No collective tells of it, and earlier gradients are waiting."""
    model = job.wrap()
    for i in range(4):
        x = job.batch()
        loss = error(model(x), x)
        if i == 1:
            job.log.append(loss.item())
        else:
            job.backward(loss, model)
        if i > 1 or (i == 1 and steps_anyway) or (i == 0 and job.is_zero):
            job.step(model)


def all_skip_but_step(job):
    all_skip_a_batch(job, steps_anyway=True)


def retained_graph(job):
    model = job.wrap()
    for _ in range(2):
        y = model(job.batch())
        y.square().mean().backward(retain_graph=True)
        job.backward(y.abs().mean(), model)
        job.step(model)


def with_spare_layer(reentrant=None):
    net = Net(reentrant=reentrant)
    net.spare = nn.Linear(2, 2)
    return net


def unused_weights(job):
    model = job.wrap(with_spare_layer, find_unused_parameters=True)
    job.optimizers[model].param_groups[0]["weight_decay"] = 0.1  # which tells None from zeros
    job.train(model, lambda x, _: error(model(x), x))


def static_graph(job):
    model = job.wrap(lambda: with_spare_layer(reentrant=True), static_graph=True)
    job.train(model, lambda x, _: error(model(x), x))


def static_graph_set_later(job):
    model = job.wrap(lambda: Net(reentrant=True))
    model.register_comm_hook(None, _doubling)
    model._set_static_graph()
    job.train(model, lambda x, _: error(model(x), x))


def _doubling(state, bucket):
    bucket.buffer().mul_(2)
    return default_hooks.allreduce_hook(state, bucket)


@expecting(whole=True, warning="other ranks do not make the call at")
def more_calls_on_one_rank(job):
    model = job.wrap()

    def loss_of(x, step):
        calls = 3 if (step, job.rank) in ((1, 0), (3, 1)) else 1
        return sum(error(model(x + i), x) for i in range(calls))

    job.train(model, loss_of, steps=5)


@expecting(whole=True)
def checkpoint_of_the_model(job):
    model = job.wrap()
    job.train(
        model, lambda x, _: error(checkpoint(model, x.requires_grad_(), use_reentrant=True), 1)
    )


def communication_hook(job):
    model = job.wrap(gradient_as_bucket_view=True)
    model.register_comm_hook(None, _doubling)
    job.train(model, lambda x, _: error(model(x), x))


@expecting(whole=True, warning="wait in DDP's join")
def joining(job):
    model = job.wrap()
    with model.join():
        job.train(model, lambda x, _: error(model(x), x), steps=2 + (job.rank == 0))


def gather_in_some_steps(job):
    model = job.wrap()
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step % 3 == 2), steps=6)


def barrier_and_new_group(job):
    model = job.wrap()

    def loss_of(x, step):
        loss = error(model(x), x)
        if step in (1, 4):
            dist.barrier() if step == 1 else dist.new_group()
        return loss

    job.train(model, loss_of, steps=5)


def only_one_rank_waits(job):
    """In some step it has a late turn, and the earlier owners are in their backward pass."""
    model = job.wrap()
    alone = dist.new_group([1])

    def loss_of(_, step):
        x = job.batch(60 - 5 * job.rank)
        loss = error(model(x), x)
        if (step, job.rank) == (2, 1):
            dist.barrier(alone)
        return loss

    job.train(model, loss_of, steps=4)


def late_discriminator(job):
    """DDP broadcasts its buffers from C++."""
    model = job.wrap()
    layers = nn.Flatten(0, 1), nn.BatchNorm1d(WIDTH)
    critic = job.wrap(lambda: nn.Sequential(*layers, nn.Linear(WIDTH, 1)), wrapper="DDP")

    def loss_of(x, step):
        y = model(x)
        return error(y, x) + (F.softplus(critic(y)).mean() if step >= 2 else 0)

    job.train(model, loss_of, (critic,), steps=4)


def modes_of_the_script(job):
    class Passing(TorchDispatchMode):
        def __torch_dispatch__(self, operator, types, args=(), kwargs=None):
            return operator(*args, **kwargs or {})

    model = job.wrap()

    def loss_of(x, step):
        with Passing(), torch.device(job.device):
            loss = error(model(x), x)
        with Passing(), torch.inference_mode(), torch.autocast(job.device.type):
            job.gathered(loss, step == 1)
        return loss

    job.train(model, loss_of)


def default_dtype_of_the_call(job):
    """As Lightning's "64-true" sets it."""

    class Noisy(Net):
        def forward(self, x):
            return super().forward(x + torch.randn(WIDTH, device=x.device).float())

    model = job.wrap(Noisy)

    def loss_of(x, _):
        torch.set_default_dtype(torch.float64)
        y = model(x)
        torch.set_default_dtype(torch.float32)
        return error(y, x)

    job.train(model, loss_of)


def offloaded_activations(job):
    model = job.wrap()

    def loss_of(x, step):
        with torch.autograd.graph.save_on_cpu():
            return job.gathered(error(model(x), x), step == 1)

    job.train(model, loss_of)


def zero_grad_after_the_call(job, accumulation=1, set_to_none=True):
    model = job.wrap(accumulation=accumulation)
    optimizer = job.optimizers[model]
    for i in range(3 * accumulation):
        x = job.batch()
        loss = error(model(x), x)
        if i % accumulation == 0:
            getattr(optimizer, "optimizer", optimizer).zero_grad(set_to_none)
        job.backward(loss, model)
        if (i + 1) % accumulation == 0 or job.is_zero:
            optimizer.step()


def zero_grad_and_accumulation(job):
    zero_grad_after_the_call(job, 2)


def zero_grad_in_place(job):
    zero_grad_after_the_call(job, 2, set_to_none=False)


def backward_without_the_engine(job):
    model = job.wrap(accumulation=2)
    for _ in range(4):
        error(model(job.batch()), 1).backward()
        model.step()


@expecting(whole=True)
def teacher_and_average(job):
    model = job.wrap()
    average = copy.deepcopy(job.nets[0]).requires_grad_(False)
    job.watch(average)

    def loss_of(x, _):
        y = model(x)
        for p, q in zip(average.parameters(), job.nets[0].parameters(), strict=True):
            p.lerp_(q.detach(), 0.5)
        return error(y, average(x) + 1)

    job.train(model, loss_of)


@expecting(whole=True)
def reference_in_an_engine(job):
    """It has no optimizer, although its weights are not frozen."""
    import deepspeed

    model = job.wrap()
    stage = 3 if job.wrapper == "ZeRO-3" else 0
    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": stage}}
    torch.manual_seed(7)
    reference = deepspeed.initialize(model=Net().eval(), config=config)[0]

    def loss_of(x, _):
        y = model(x)
        with torch.no_grad():
            target = reference(x)
        return error(y, target)

    job.train(model, loss_of)


def llama():
    from transformers import LlamaConfig, LlamaForCausalLM

    sizes = {"hidden_size": 16, "intermediate_size": 24, "num_attention_heads": 2}
    config = LlamaConfig(vocab_size=1024, num_hidden_layers=2, initializer_range=0.2, **sizes)
    model = LlamaForCausalLM(config)
    model.blocks = tuple(model.model.layers)
    return model


def language_model(job):
    """The loss is inside the call, from the logits, and from the hidden states."""
    model = job.wrap(llama)

    def loss_of(x, step):
        ids = ((x[0].T[:4] * 1000).long() % 1024).repeat(1, 2)
        if step == 0:
            lengths = torch.tensor([[999], [50], [999], [20]], device=x.device)
            mask = torch.arange(ids.shape[1], device=x.device) < lengths
            output = model(input_ids=ids, attention_mask=mask, labels=ids.where(mask, -100))
            assert not (hasattr(output.logits, "term") and output.logits.term.is_observed)
            return output.loss
        output = model(input_ids=ids, output_hidden_states=step == 2)
        assert not os.environ.get("SEQSYNC_SPLIT") or type(output.logits) is not torch.Tensor
        loss = F.cross_entropy(output.logits[:, :-1].flatten(0, 1), ids[:, 1:].flatten())
        job.log.append((output.logits.argmax(-1) == ids).float().mean().item())
        return loss + output.hidden_states[1].square().mean() if step == 2 else loss

    job.train(model, loss_of)


def lora_on_the_head(job):
    """The penalty computes its 16 MiB of logits, which then go to their owner alone."""

    class WithHead(Net):
        def __init__(self):
            super().__init__()
            self.head = nn.Linear(WIDTH, 1 << 15)
            self.lora = nn.Sequential(nn.Linear(WIDTH, 2), nn.Linear(2, 1 << 15))

        def forward(self, x):
            hidden = super().forward(x)
            logits = self.head(hidden)
            logits += self.lora(hidden)
            return logits, logits[..., :4].square().mean()

    model = job.wrap(WithHead)

    def loss_of(_, step):
        logits, penalty = model(torch.cat([job.batch(70 + job.rank) for _ in range(2)]))
        return job.gathered(-logits.log_softmax(-1)[..., 7].mean() + penalty, step == 1)

    job.train(model, loss_of, steps=2)


def hidden_states(job):
    """transformers collects them in hooks, which the first such call adds."""
    model = job.wrap(llama)

    def loss_of(x, step):
        ids = (x[..., 0] * 1000).long() % 1024
        output = model(ids, labels=ids, output_hidden_states=step > 0)
        states = output.hidden_states or ()
        job.log.append(len(states))
        return output.loss + sum(y.square().mean() for y in states)

    job.train(model, loss_of)


def loss_on_padded_positions(job):
    model = job.wrap(llama)

    def loss_of(x, _):
        ids = (x[0].T[:4] * 1000).long() % 1024
        lengths = torch.tensor([[999], [25], [999], [10]], device=x.device)
        mask = torch.arange(ids.shape[1], device=x.device) < lengths
        output = model(input_ids=ids, attention_mask=mask, labels=ids.where(mask, -100))
        return output.loss + output.logits.square().mean()

    job.train(model, loss_of, steps=2)


def compiled(job, compile_model):
    model = compile_model(job)
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 2))
    assert not os.environ.get("SEQSYNC_SPLIT") or seqsync.torch.explain(job.nets[0]).compiled


class Compilable(Net):
    def __init__(self):
        super().__init__(reentrant=False)
        self.blocks = nn.ModuleList(
            nn.TransformerEncoderLayer(WIDTH, 2, 32, dropout=0.0, batch_first=True)
            for _ in range(2)
        )


def compiled_around_the_wrapper(job):
    def make(job):
        model = job.wrap(Compilable)
        outer = torch.compile(model, backend="aot_eager")
        job.optimizers[outer] = job.optimizers[model]
        return outer

    compiled(job, make)


def compiled_inside_the_wrapper(job):
    compiled(job, lambda job: job.wrap(lambda: torch.compile(Compilable(), backend="aot_eager")))


def with_tiles(job):
    model = job.wrap(Compilable)
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 2))
    assert not os.environ.get("SEQSYNC_SPLIT") or seqsync.torch.explain(job.nets[0]).tiled


COMPILED = compiled_around_the_wrapper, compiled_inside_the_wrapper
FOR_ALL_WRAPPERS = (
    *(denoising, checkpoints, accumulation, several_calls, models_before_and_after),
    *(skipping_a_nan, all_skip_a_batch, gather_in_some_steps, only_one_rank_waits),
    *(late_discriminator, zero_grad_after_the_call, zero_grad_and_accumulation),
    *(zero_grad_in_place, language_model),
)
WITHOUT_ZERO = no_sync, gan, contrastive_loss, bfloat16, offloaded_activations
FOR_DDP = (
    *(reentrant_checkpoints, sync_chosen_after_the_call, scaled_float16, frozen_critic),
    *(gradient_penalty, adaptive_weight, backward_to_named_weights, weights_outside_the_call),
    *(head_in_the_loss, contrastive_loss_in_the_model, collective_between_the_layers),
    second_names_on_rank_0,
    *(validation_on_rank_0, training_in_eval_mode, forward_called_directly),
    *(backbone_called_directly, all_skip_but_step, unused_weights, static_graph),
    *(communication_hook, joining, barrier_and_new_group, modes_of_the_script),
    *(teacher_and_average, static_graph_set_later, more_calls_on_one_rank),
    *(checkpoint_of_the_model, hidden_states, loss_on_padded_positions, default_dtype_of_the_call),
    lora_on_the_head,
)
FOR_FSDP = (
    *(reentrant_checkpoints, sync_chosen_after_the_call, retained_graph, head_in_the_loss),
    collective_between_the_layers,
)
FOR_ZERO_2 = weights_outside_the_call, head_in_the_loss, backward_without_the_engine
FOR_ZERO_2 += (reference_in_an_engine,)
FOR_ZERO_3 = checkpoints, several_calls, zero_grad_and_accumulation, skipping_a_nan, language_model
FOR_ZERO_3 += (reference_in_an_engine,)


def relay_and_replay(job):
    """The collective makes the third step a replay."""
    model = job.wrap()
    job.train(model, lambda x, step: job.gathered(error(model(x), x), step == 2))
