"""Expert parallelism against one process: that of transformers, and layers that a script marks."""

import copy
import os

import pytest
import torch
import torch.distributed as dist
import transformers
from safetensors.torch import load_file
from support.frameworks.zero_3 import launched as launched
from support.groups import gloo
from support.parity import assert_close
from support.tiny_models import packed, text, tiny
from support.versions import needs
from torch import nn

import seqsync.torch
from seqsync.torch import explain, parallelize, register_rule

pytestmark = [
    needs("torch", "2.16", "the tested expert parallelism"),
    needs("transformers", "5.27", "expert parallelism by all-to-all"),
]

EXPERTS = {"num_experts_per_tok": 2, "moe_intermediate_size": 16}
FAMILIES = {
    "qwen3_moe": {"num_experts": 4, **EXPERTS},
    "mixtral": {},
    "gpt_oss": {},
    "deepseek_v3": {
        "n_routed_experts": 4,
        "first_k_dense_replace": 1,
        "n_group": 1,
        "topk_group": 1,
        **EXPERTS,
    },
}


def loaded(folder, kind="qwen3_moe", *, change=lambda model: None, **sharding):
    """Returns a model that transformers has distributed over a Gloo group, and a plain copy."""
    from transformers.distributed import DistributedConfig

    reference = tiny(kind, use_cache=False, **FAMILIES[kind])
    with torch.no_grad():
        change(reference)
    reference.save_pretrained(folder / kind)  # which only rank 0 writes
    dist.barrier()
    config = DistributedConfig(**{"fsdp_size": dist.get_world_size()} | sharding)
    model = transformers.AutoModelForCausalLM.from_pretrained(
        folder / kind, distributed_config=config
    )
    dist.barrier()
    return model.train(), reference


def whole(x):
    return x.full_tensor() if hasattr(x, "full_tensor") else x


def assert_same_gradients(model, reference):
    expected = {name: p.grad for name, p in reference.named_parameters()}
    largest = max(x.abs().max() for x in expected.values() if x is not None)
    for name, p in model.named_parameters():
        assert (p.grad is None) == (expected[name] is None), name
        if p.grad is not None:
            difference = (whole(p.grad) - expected[name]).abs().max()
            assert difference <= 1e-5 * largest, (name, difference / largest)
            assert difference <= 2e-4 * max(expected[name].abs().max(), 1e-2 * largest), name


def step(model, reference, *batches, **options):
    """Each group of ranks takes one of `batches`."""
    model.zero_grad()
    reference.zero_grad()
    losses = [reference(**batch, **options).loss for batch in batches]
    (sum(losses) / len(batches)).backward()
    group = seqsync.torch.data_parallel_rank(model)
    loss = model(**batches[group], **options).loss
    loss.backward()
    assert_close(loss, losses[group])
    assert_same_gradients(model, reference)


def one_group(folder, kind, ep_size):
    gloo(folder)
    model, reference = loaded(folder, kind, ep_size=ep_size)
    parallelize(model)
    torch.manual_seed(1)
    step(model, reference, text(1, 101))
    assert explain(model).split_share > 0.99
    step(model, reference, text(2, 60, right=(0, 45)))
    step(model, reference, text(2, 60, right=(0, 45)), output_router_logits=True)
    step(model, reference, text(1, 5))  # it is too short to split
    for reentrant in False, True:
        model.gradient_checkpointing_enable({"use_reentrant": reentrant})
        step(model, reference, packed(50, 3, 31))
    with torch.no_grad():
        batch = text(1, 70)
        assert_close(model(**batch).loss, reference(**batch).loss)


@pytest.mark.thorough
@pytest.mark.cases(in_ci=["gpt_oss-2-2"])
@pytest.mark.parametrize(
    "kind, workers, ep_size",
    [
        ("qwen3_moe", 4, 4),
        ("mixtral", 4, 2),
        ("gpt_oss", 2, 2),
        ("deepseek_v3", 2, 2),
    ],
)
def test_the_experts_of_transformers(ranks, tmp_path, kind, workers, ep_size):
    ranks(one_group, tmp_path, kind, ep_size, workers=workers)


def saved_bytes(model, batch):
    """Counts what autograd keeps besides weights, whose copies under FSDP have their shapes."""
    shapes = {tuple(sorted(p.shape[-2:])) for p in model.parameters()}
    storages = {}

    def note(x):
        if tuple(sorted(x.shape[-2:])) not in shapes:
            storages[x.untyped_storage().data_ptr()] = x.untyped_storage().nbytes()
        return x

    with torch.autograd.graph.saved_tensors_hooks(note, lambda x: x):
        loss = model(**batch).loss
    loss.backward()
    return sum(storages.values())


def activations(folder):
    gloo(folder)
    model, reference = loaded(folder, ep_size=4)
    torch.manual_seed(1)
    batch = text(1, 2001)
    return saved_bytes(parallelize(model), batch) / saved_bytes(reference, batch)


@pytest.mark.prerelease
def test_a_rank_keeps_its_share_of_the_activations(ranks, tmp_path):
    shares = ranks(activations, tmp_path, workers=4)
    assert max(shares) <= 0.3


def two_groups(folder):
    gloo(folder)
    model, reference = loaded(folder, ep_size=4)
    parallelize(model, cp_size=2)
    torch.manual_seed(1)
    batches = text(1, 101), text(2, 60, right=(0, 45)), text(1, 5), packed(50, 3, 31)
    for first, second in (0, 1), (2, 0), (3, 2):
        step(model, reference, batches[first], batches[second])
    model.gradient_checkpointing_enable()
    step(model, reference, batches[1], batches[2], output_router_logits=True)


@pytest.mark.prerelease
def test_groups_send_their_tokens_to_each_other(ranks, tmp_path):
    ranks(two_groups, tmp_path, workers=4)


def without_tokens(folder):
    def prefer_first_experts(model):
        model.model.layers[1].mlp.gate.e_score_correction_bias[:2] = 10

    gloo(folder)
    model, reference = loaded(folder, "deepseek_v3", change=prefer_first_experts, ep_size=2)
    parallelize(model, placement="whole")
    rows = []
    experts = model.model.layers[1].mlp.experts
    experts.register_forward_hook(lambda *call: rows.append(len(seqsync.torch.local_part(call[2]))))
    step(model, reference, text(1, 64))
    assert not reference.model.layers[1].mlp.experts.down_proj.grad[2:].any()
    return rows[0]


@pytest.mark.prerelease
def test_a_rank_without_tokens_and_one_whose_experts_get_none(ranks, tmp_path):
    assert sorted(ranks(without_tokens, tmp_path)) == [0, 64]


def clipping_and_saving(folder):
    gloo(folder)
    model, reference = loaded(folder, ep_size=2)
    parallelize(model, tile_tokens=16, keep_attention=True)
    model.gradient_checkpointing_enable()
    optimizers = [torch.optim.SGD(x.parameters(), 0.5, foreach=False) for x in (model, reference)]
    with pytest.warns(Warning, match="Experts runs without tiles"):
        for tokens in 70, 93:
            step(model, reference, text(1, tokens))
            for each, optimizer in zip((model, reference), optimizers, strict=True):
                # `clip_grad_norm_` cannot take two meshes, with or without seqsync.
                norm = torch.stack([whole(p.grad.norm()) for p in each.parameters()]).norm()
                assert norm > 0.1
                for p in each.parameters():
                    p.grad.mul_(0.1 / float(norm))
                optimizer.step()
    model.save_pretrained(folder / "split")
    reference.save_pretrained(folder / "plain")
    dist.barrier()
    actual, expected = (load_file(folder / x / "model.safetensors") for x in ("split", "plain"))
    torch.testing.assert_close(actual, expected)


@pytest.mark.prerelease
def test_clipping_and_saving_with_tiles(ranks, tmp_path):
    ranks(clipping_and_saving, tmp_path)


def refusals(folder):
    gloo(folder)
    for sharding in {"tp_size": 2}, {"tp_size": 2, "ep_size": 2, "tp_plan": {}}:
        model, _ = loaded(folder, fsdp_size=1, **sharding)
        with pytest.raises(seqsync.UnsupportedError, match=r"tensor parallelism.*FSDP2.*cp_size"):
            parallelize(model)
    parallelize(transformers.AutoModelForCausalLM.from_config(model.config))  # which is plain
    model, _ = loaded(folder, fsdp_size=1, pp_size=2)
    with pytest.raises(seqsync.UnsupportedError, match=r"pipeline parallelism.*FSDP2.*cp_size"):
        parallelize(model)

    model, _ = loaded(folder, ep_size=2)
    model.model.layers[1].mlp.experts.set_gradient_divide_factor(1)
    with pytest.raises(seqsync.UnsupportedError, match=r"set_gradient_divide_factor\(2\)"):
        parallelize(model)

    model = Model()
    model.distribute()
    with pytest.raises(seqsync.UnsupportedError, match=r"register_rule.*in_place=True"):
        parallelize(model)
    model = Model()
    model.distribute(axis=1)
    register_rule(model.moe, PATTERN, in_place=True)
    with pytest.raises(seqsync.UnsupportedError, match=r"tensor parallelism.*FSDP2.*cp_size"):
        parallelize(model)


@pytest.mark.prerelease
def test_other_parallelism_and_wrong_means_are_refused(ranks, tmp_path):
    ranks(refusals, tmp_path)


PATTERN = "...* -> ...*, +, ~"


class Mixture(nn.Module):
    """Like torchtitan's layer, it has its router, and returns more than the tokens."""

    def __init__(self):
        super().__init__()
        self.router = nn.Linear(8, 4)
        self.experts = nn.Module()
        self.experts.weight = nn.Parameter(torch.randn(4, 8, 8))
        self.experts.forward = self.apply_experts
        self.is_distributed = False

    def apply_experts(self, rows, choices):
        weight = self.experts.weight
        weight = weight.to_local() if hasattr(weight, "to_local") else weight
        return torch.einsum("ti,tio->to", rows, weight[choices % len(weight)])

    def forward(self, x):
        from torch.distributed.nn.functional import all_to_all_single

        def exchange(y, received, sent):
            return all_to_all_single(y.new_empty(sum(received), *y.shape[1:]), y, received, sent)

        rows = x.flatten(0, -2)
        gates, choices = self.router(rows).softmax(-1).max(-1)
        counts = choices.bincount(minlength=4)
        if self.is_distributed:
            ones = [1] * dist.get_world_size()
            sent = counts.view(len(ones), -1).sum(1)
            sizes = exchange(sent, ones, ones).tolist(), sent.tolist()
            order = choices.argsort()
            y = self.experts(exchange(rows[order], *sizes), exchange(choices[order], *sizes))
            y = exchange(y, *reversed(sizes))[order.argsort()]
        else:
            y = self.experts(rows, choices)
        return (y * gates[:, None]).view_as(x), counts, gates.square().mean()


class Model(nn.Module):
    def __init__(self):
        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Linear(2, 8)
        self.moe = Mixture()

    def forward(self, x):
        y, counts, penalty = self.moe(self.embed(x))
        return y.cumsum(1).square().mean() + penalty * counts[0]

    def distribute(self, axis=0):
        from torch.distributed.fsdp import fully_shard
        from torch.distributed.tensor import Shard, distribute_tensor

        size = dist.get_world_size()
        mesh = dist.init_device_mesh("cpu", (size // 2, 2), mesh_dim_names=("copies", "experts"))
        experts = self.moe.experts
        divided = distribute_tensor(experts.weight.detach(), mesh["experts"], [Shard(axis)])
        experts.weight = nn.Parameter(divided)
        fully_shard(experts, mesh=mesh["copies"]).set_gradient_divide_factor(size)
        fully_shard(self, mesh=dist.init_device_mesh("cpu", (size,)))
        self.moe.is_distributed = True


def marked_layer(folder):
    gloo(folder)
    model, reference = Model(), Model()
    model.distribute()
    assert register_rule(model.moe, PATTERN, in_place=True) is model.moe
    parallelize(model)
    for shape in (1, 101, 2), (3, 17, 2), (1, 5, 2):
        x = torch.randn(shape)
        for each in model, reference:
            each.zero_grad()
            each(x).backward()
        assert_same_gradients(model, reference)
        assert shape[1] < 16 or explain(model).split_share == 1

    own = Model()
    own.moe.is_distributed = True
    register_rule(own.moe, PATTERN, in_place=True)
    with pytest.raises(seqsync.UnsupportedError, match=r"exchanges tokens.*allreduce=False"):
        parallelize(own)(x)
    shared, counting = Model(), Model()
    shared.moe.is_distributed = shared.moe.experts.weight.allreduce = True
    counting.moe.router.register_forward_hook(lambda *_: dist.all_reduce(torch.ones(4)))
    for each in shared, counting:
        register_rule(each.moe, PATTERN, in_place=True)
        parallelize(each)(x).backward()
        assert_same_gradients(each, reference)
    own = Model()
    own.moe.experts.weight.allreduce = False
    register_rule(own.moe, PATTERN, in_place=True)
    with pytest.raises(seqsync.UnsupportedError, match="nothing averages their gradients"):
        parallelize(own)(x)
    register_rule((own := Model()).moe, "...* -> ...*", in_place=True)
    with pytest.raises(seqsync.UnsupportedError, match="results of Mixture do not fit"):
        parallelize(own)(torch.randn(1, 40, 2))


@pytest.mark.prerelease
def test_a_layer_that_the_script_marks(ranks, tmp_path):
    ranks(marked_layer, tmp_path)


def bad_marks():
    for pattern in "bt* -> bt*", "...* -> ", "...* -> ...*, x":
        with pytest.raises(seqsync.Error, match="of a module is not of the form"):
            register_rule(Mixture(), pattern, in_place=True)
    with pytest.raises(seqsync.Error, match=r"instance of torch\.nn\.Module"):
        register_rule(Mixture, PATTERN, in_place=True)
    module = Mixture()
    assert register_rule(module, "bt* -> bt*") is not module, "it returns a wrapper, as in 0.4"


@pytest.mark.prerelease
def test_bad_marks_are_refused(ranks):
    ranks(bad_marks, workers=1)


class WithDeepSpeed(nn.Module):
    def __init__(self, ep_size, **options):
        from deepspeed.moe.layer import MoE

        super().__init__()
        torch.manual_seed(0)
        self.embed = nn.Linear(2, 8)
        options = {"drop_tokens": False, "use_rts": False} | options
        self.moe = MoE(8, nn.Linear(8, 8), num_experts=4, ep_size=ep_size, **options)
        self.experts = list(self.moe.deepspeed_moe.experts.deepspeed_experts)
        first = int(os.environ["RANK"]) % ep_size * len(self.experts)
        for number, expert in enumerate(self.experts, first):
            torch.manual_seed(number)
            expert.reset_parameters()

    def forward(self, x, balance=None):
        """Without `balance`, the balancing loss is that of the guide."""
        hidden = self.embed(x)
        y, loss, counts = self.moe(hidden)
        if balance:
            return y.cumsum(1).square().mean() + balance(loss)
        gates = nn.functional.linear(hidden, self.moe.deepspeed_moe.gate.wg.weight).softmax(-1)
        loss = len(counts) * (gates.flatten(0, -2).mean(0) * counts / counts.sum()).sum()
        return y.cumsum(1).square().mean() + loss


def deepspeed_moe():
    import deepspeed
    from deepspeed.moe.utils import split_params_into_different_moe_groups_for_optimizer

    with pytest.raises(seqsync.UnsupportedError, match="drop_tokens=False"):
        register_rule(WithDeepSpeed(2, drop_tokens=True).moe, "...* -> ...*", in_place=True)

    model, reference = WithDeepSpeed(ep_size=2), WithDeepSpeed(ep_size=1)
    before = copy.deepcopy(model.experts)
    register_rule(model.moe, "...* -> ...*, _, +", in_place=True)
    parallelize(model)
    groups = split_params_into_different_moe_groups_for_optimizer(
        {"params": list(model.parameters()), "name": "all"}
    )
    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": {"stage": 2}}
    config |= {"zero_allow_untested_optimizer": True, "gradient_clipping": 0}
    engine, *_ = deepspeed.initialize(
        model=model, optimizer=torch.optim.SGD(groups, 0.01), config=config
    )
    optimizer = torch.optim.SGD(reference.parameters(), 0.01)
    torch.manual_seed(1)
    for tokens in 41, 70, 33, 52:
        x = torch.randn(1, tokens, 2)
        engine.backward(engine(x))
        engine.step()
        reference(x, balance=lambda loss: loss).backward()
        optimizer.step()
        optimizer.zero_grad()
    assert explain(model).split_share == 1
    assert_close(model.embed.weight, reference.embed.weight)
    own = reference.experts[2 * dist.get_rank() :]
    for expert, expected in zip(model.experts, own, strict=False):
        assert_close(expert.weight, expected.weight)
    assert not all(x.weight.equal(y.weight) for x, y in zip(model.experts, before, strict=True))

    model = WithDeepSpeed(ep_size=1)
    register_rule(model.moe, "...* -> ...*, ~, +", in_place=True)
    parallelize(model)
    for use in (
        lambda loss: 0.01 * loss,
        lambda loss: torch.stack([loss]).sum(),
        lambda _: model.moe.deepspeed_moe.l_aux.item(),
    ):
        with pytest.raises(seqsync.UnsupportedError, match="l_aux covers only one rank's tokens"):
            model(x, use)


@pytest.mark.prerelease
@pytest.mark.xdist_group("frameworks")
def test_the_moe_layer_of_deepspeed(launched):
    launched(deepspeed_moe)
