"""Trainer, TRL, accelerate and Lightning with the added line.

One group of 2 ranks is compared with one process, and 2 groups of 2 with plain DDP on 2 ranks. All
train with SGD and without clipping, which would hide a wrong scale.
"""

import contextlib
import functools
import importlib
import json
import os
import pickle
import random
import sys
import textwrap
import warnings
from pathlib import Path

import pytest
import torch
import torch.distributed as dist
import transformers
import yaml
from support.frameworks.trainers import (
    LENGTHS,
    SGD,
    Sample,
    accuracy,
    assert_same,
    lora,
    padded,
    samples,
    trained,
    trl_parts,
    weights,
)
from support.models.diffusion import attention_of_pytorch_2_4 as attention_of_pytorch_2_4
from support.models.diffusion import wan
from support.parity import assert_close
from support.processes import TORCHRUN, Place
from support.tiny_models import PACKS, tiny
from support.versions import has, needs
from torch.distributed import all_reduce
from torch.nn import functional as F
from torch.utils.data import DataLoader

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.oldest]


def compare(launch_with_line, function, groups=(1, 2)):
    for count in groups:
        assert_same(launch_with_line(function, 2 * count, 2), launch_with_line(function, count))


class Stream(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(self.rows)


def with_trainer(folder, added):
    data, stream = samples(), Stream()
    stream.rows = data

    def trainer(options, dataset=data, collator=padded, **more):
        arguments = transformers.TrainingArguments(**SGD | {"output_dir": folder} | options)
        return transformers.Trainer(tiny(), arguments, collator, dataset, dataset, **more)

    def masking(rows):
        batch = padded(rows)
        return batch | {
            "labels": batch["labels"].where(torch.rand(batch["labels"].shape) < 0.8, -100)
        }

    evaluation = {"eval_strategy": "steps", "eval_steps": 2, "per_device_eval_batch_size": 2}
    epochs = {"max_steps": -1, "num_train_epochs": 1, "per_device_train_batch_size": 2}
    epochs |= {"gradient_accumulation_steps": 2, "gradient_checkpointing": True}
    epochs |= {"include_num_input_tokens_seen": True, "save_strategy": "steps", "save_steps": 1}
    fixed, workers = functools.partial(padded, length=64), {"dataloader_num_workers": 1}
    saving = {"save_strategy": "steps", "save_steps": 1, "output_dir": folder / "callback"}
    streaming = evaluation | workers | saving | {"output_dir": folder / "stream"}
    results = {
        "epochs": trained(trainer(epochs | evaluation, compute_metrics=accuracy), added),
        "stream": trained(trainer(streaming, stream, fixed, compute_metrics=accuracy), added),
        "callback": trained(trainer(saving, collator=masking, callbacks=[Sample]), added),
        "workers": trained(trainer(workers, collator=masking), added),
        "own mean": trained(trainer({"average_tokens_across_devices": False}), added),
    }
    if has("torch", "2.6"):  # before which transformers loads no optimizer
        first = str(folder / "checkpoint-1")
        results["resumed"] = trained(trainer(epochs), added, resume_from_checkpoint=first)
        assert_close(*(torch.tensor(results[name][1]) for name in ("resumed", "epochs")))
        for name, again in {
            "stream": trainer({}, stream, fixed),
            "callback": trainer({}, collator=masking, callbacks=[Sample]),
        }.items():
            first = str(folder / name / "checkpoint-1")
            results[f"resumed {name}"] = trained(again, added, resume_from_checkpoint=first)
    cached = trainer({"ddp_find_unused_parameters": True})
    cached.model.config.use_cache = True  # DDP passes the cache through an autograd function
    return results | {
        "cache": trained(cached, added),
        "bf16": trained(trainer({"bf16": True}), added),
    }


@pytest.mark.prerelease
def test_trainer(launch_with_line):
    compare(launch_with_line, with_trainer)


def widen_log_probs(_module, _args, output):
    """Has DPO add up its tokens in float64, with and without seqsync.

    A reward is 0.1 times a difference of sums near 150. In float32, their last bit would move it
    by 1.5e-6, which is more than `assert_same` allows.
    """
    if output.get("log_probs") is not None:  # older versions of TRL read the logits
        output["log_probs"] = output["log_probs"].double()


def with_trl(folder, added):
    import trl

    tokenizer, dataset = trl_parts()
    pairs = dataset(prompt=LENGTHS[:12], chosen=LENGTHS[1:], rejected=LENGTHS[:0:-1])
    common = SGD | {"per_device_train_batch_size": 2, "eval_strategy": "steps", "eval_steps": 3}
    common |= {"ddp_find_unused_parameters": False}  # DDP cannot, with reentrant checkpoints

    def sft(peft_config=None, **options):
        texts = dataset(text=LENGTHS * 2)
        return trl.SFTTrainer(
            tiny(), trl.SFTConfig(folder, **common | {"max_length": 100} | options),
            train_dataset=texts, eval_dataset=texts, processing_class=tokenizer,
            peft_config=peft_config,
        )  # fmt: skip

    def dpo(reference, peft_config=None):
        trainer = trl.DPOTrainer(
            tiny(), reference, trl.DPOConfig(folder, **common), train_dataset=pairs,
            eval_dataset=pairs, processing_class=tokenizer, peft_config=peft_config,
        )  # fmt: skip
        if peft_config:  # its model is its own reference, so its rewards are near zero
            trainer.model.register_forward_hook(widen_log_probs)
        return trainer

    cases = {
        "padded": lambda: sft(gradient_accumulation_steps=2),
        "LoRA": lambda: sft(lora()),
        "DPO": lambda: dpo(tiny(initializer_range=0.05)),
        "DPO with LoRA": lambda: dpo(None, lora()),
    }
    if PACKS:
        cases["packing"] = lambda: sft(packing=True)
        cases["no padding"] = lambda: sft(padding_free=True, max_length=None)
    return {name: trained(make(), added) for name, make in cases.items()}


@pytest.mark.prerelease
def test_sft_and_dpo(launch_with_line):
    for kind in ("sft", "dpo"):
        importlib.import_module(f"trl.trainer.{kind}_trainer")
    compare(launch_with_line, with_trl)


def with_grpo(folder, added):
    import trl

    tokenizer, dataset = trl_parts()
    sizes = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
    sizes |= {"num_generations": 4, "max_completion_length": 20, "scale_rewards": "batch"}
    trainer = trl.GRPOTrainer(
        tiny(), lambda completion_ids, **_: [float(sum(ids)) for ids in completion_ids],
        trl.GRPOConfig(folder, **SGD | sizes), train_dataset=dataset(prompt=LENGTHS),
        processing_class=tokenizer,
    )  # fmt: skip

    def seeded(trainer):  # TRL has seeded each process by its rank
        added(trainer)
        torch.manual_seed(trainer.accelerator.process_index)

    return {"GRPO": trained(trainer, seeded)}


@pytest.mark.prerelease
def test_grpo(launch_with_line):
    importlib.import_module("trl.trainer.grpo_trainer")
    compare(launch_with_line, with_grpo)


def saved_activations(folder, added):
    """The most bytes that a rank saves in a step, with a vocabulary of 37 times the width."""
    import trl

    tokenizer, dataset = trl_parts()
    options, sizes = SGD | {"max_steps": 1, "gradient_checkpointing": False}, {}
    model = functools.partial(tiny, vocab_size=37 * 32)
    for name, trainer in {
        "SFT": lambda: trl.SFTTrainer(
            model(), trl.SFTConfig(folder, **options), train_dataset=dataset(text=[1000] * 4),
            processing_class=tokenizer,
        ),
        "DPO": lambda: trl.DPOTrainer(
            model(), model(), trl.DPOConfig(folder, **options), processing_class=tokenizer,
            train_dataset=dataset(prompt=[100] * 4, chosen=[900] * 4, rejected=[800] * 4),
        ),
    }.items():  # fmt: skip
        added(trainer := trainer())
        storages = {}

        def pack(x, storages=storages):
            storages[x.untyped_storage().data_ptr()] = x.untyped_storage()
            return x

        with torch.autograd.graph.saved_tensors_hooks(pack, lambda x: x):
            trainer.train()
        own = {p.untyped_storage().data_ptr() for p in trainer.model.parameters()}
        sizes[name] = sum(x.nbytes() for at, x in storages.items() if at not in own)
    every = [None] * 4
    torch.distributed.all_gather_object(every, sizes)
    return {name: max(each[name] for each in every) for name in sizes}


@pytest.mark.prerelease
@needs("transformers", "5.0", "a padding mask under saved_tensors_hooks")
def test_a_rank_of_4_saves_a_quarter_of_the_activations(launch_with_line):
    for kind in ("sft", "dpo"):
        importlib.import_module(f"trl.trainer.{kind}_trainer")
    split, plain = launch_with_line(saved_activations, 4, 4), launch_with_line(saved_activations, 4)
    print(ratios := {name: split[name] / plain[name] for name in plain})
    assert max(ratios.values()) <= 0.35, ratios


def with_accelerate(folder, added):
    """A diffusion script in the manner of those of diffusers."""
    import accelerate
    import diffusers

    accelerator = accelerate.Accelerator(cpu=True, gradient_accumulation_steps=2)
    accelerate.utils.set_seed(0)
    model, inputs = wan()
    inputs = inputs(1, 4, 5)
    clips = torch.randn(13, *inputs["hidden_states"].shape[1:])
    start, logs = weights(model), []
    added(model, accelerator=accelerator)
    optimizer = torch.optim.SGD(model.parameters(), 0.5)
    steps = accelerator.num_processes, 8 * accelerator.num_processes
    scheduler = diffusers.optimization.get_scheduler("linear", optimizer, None, *steps)
    loader = DataLoader(clips, shuffle=True)
    model, optimizer, loader, scheduler = accelerator.prepare(model, optimizer, loader, scheduler)
    for clip in loader:
        with accelerator.accumulate(model):
            noise = torch.randn_like(clip)
            given = inputs | {"hidden_states": clip + noise, "timestep": torch.randint(1000, (1,))}
            loss = F.mse_loss(model(**given).sample, noise)
            accelerator.backward(loss)
            norm = accelerator.sync_gradients and accelerator.clip_grad_norm_(
                model.parameters(), 1e9
            )
            optimizer.step(), scheduler.step(), optimizer.zero_grad()
        logs.append({"norm": float(norm), "rate": scheduler.get_last_lr()[0]})
        logs[-1]["sum"] = accelerator.reduce(loss.detach()).item()
        logs[-1]["losses"] = accelerator.gather(loss.detach()).square().sum().item()
        logs[-1]["clips"] = len(accelerator.gather_for_metrics(["clip"]))
        if accelerator.is_main_process:
            plain = accelerator.unwrap_model(model)
            whole = (
                seqsync.torch.unsplit(plain)
                if hasattr(plain, "no_sync")
                else contextlib.nullcontext()
            )
            with whole, torch.no_grad():
                plain(**given | {"hidden_states": torch.randn_like(clip)})
    accelerator.save_state(folder / "state")
    accelerator.wait_for_everyone()
    accelerator.load_state(folder / "state")
    return {"diffusion": (logs, weights(model) - start)}


@pytest.mark.prerelease
def test_accelerate(launch_with_line):
    compare(launch_with_line, with_accelerate)


class Shuffled(torch.utils.data.IterableDataset):
    def __iter__(self):
        return iter(random.sample(range(13), 13))

    def __len__(self):
        return 13


def streamed(_, added):
    import accelerate

    accelerator, model = accelerate.Accelerator(cpu=True), torch.nn.Linear(2, 2)
    accelerate.utils.set_seed(0, device_specific=True)
    added(model, accelerator=accelerator)
    optimizer, schedules = torch.optim.SGD(model.parameters(), 1.0), torch.optim.lr_scheduler
    chain = [schedules.ConstantLR(optimizer), schedules.ExponentialLR(optimizer, 0.9)]
    optimizer, scheduler, loader = accelerator.prepare(
        optimizer, schedules.ChainedScheduler(chain), DataLoader(Shuffled(), 2)
    )
    optimizer.step(), scheduler.step()
    # Older versions drop our slicing, and the model's call then finds that the batches differ.
    if accelerator.num_processes < accelerator.state.num_processes and has("accelerate", "1.16"):
        with pytest.raises(seqsync.Error, match=r"call accelerator.skip_first_batches"):
            list(accelerate.skip_first_batches(loader, 1))
    random.seed(accelerator.process_index)
    epochs = loader, accelerator.skip_first_batches(loader, 1)
    samples = [[accelerator.gather_for_metrics(x).tolist() for x in each] for each in epochs]
    return samples, scheduler.get_last_lr()


@pytest.mark.thorough
def test_groups_get_each_sample_of_a_shuffled_stream_once(launch_with_line):
    actual = launch_with_line(streamed, 4, 2)
    assert sorted(x for batch in actual[0][0] for x in batch) == [*range(13)]
    assert actual == launch_with_line(streamed, 2)


def mistakes(folder, added):
    import accelerate

    arguments = transformers.TrainingArguments(folder, **SGD)
    trainer = transformers.Trainer(added(tiny()), arguments, padded, samples())
    with pytest.raises(seqsync.Error, match=r"SEQSYNC_SPLIT.*parallelize\(trainer\)"):
        trainer.train()
    trainer = transformers.Trainer(None, arguments, padded, samples(), model_init=lambda: tiny())
    with pytest.raises(seqsync.UnsupportedError, match="model_init"):
        added(trainer)

    accelerator = accelerate.Accelerator(cpu=True)
    model, loader = accelerator.prepare(added(tiny()), DataLoader(samples()))
    with pytest.raises(seqsync.Error, match=r"SEQSYNC_SPLIT.*\(model, accelerator=accelerator\)"):
        model(**next(iter(loader)))

    optimizer = torch.optim.SGD((model := tiny()).parameters(), 0.5)
    constant = transformers.get_constant_schedule(optimizer)
    warming = transformers.get_constant_schedule_with_warmup(optimizer, accelerator.num_processes)
    added(model, accelerator=accelerator)
    accelerator.prepare(constant)
    with pytest.raises(seqsync.Error, match="scheduler was built before parallelize"):
        accelerator.prepare(warming)
    with pytest.raises(seqsync.Error, match="another model has cp_size=2"):
        added(tiny(), accelerator=accelerator, cp_size=1)


def test_mistakes_name_the_right_call(launch_with_line):
    launch_with_line(mistakes, 2, 2)


LIGHTNING = """
    import json, sys, torch, transformers, seqsync.torch
    import lightning
    from seqsync.integrations.lightning import SeqSyncStrategy

    class Module(lightning.LightningModule):
        def __init__(self):
            super().__init__()
            sizes = dict(vocab_size=50, hidden_size=16, intermediate_size=16, num_attention_heads=2)
            config = transformers.LlamaConfig(num_hidden_layers=1, **sizes)
            self.model, self.logs = transformers.LlamaForCausalLM(config), []

        def training_step(self, ids):
            loss = self.model(ids, labels=ids).loss
            self.logs.append({"loss": self.all_gather(loss.detach()).square().sum().item()})
            return loss

        def on_before_optimizer_step(self, _):
            self.logs[-1]["norm"] = torch.nn.utils.clip_grad_norm_(self.parameters(), 1e9).item()

        def validation_step(self, ids):
            self.log("loss", self.model(ids, labels=ids).loss, sync_dist=True)
            self.log("tokens", float(ids.numel()), reduce_fx="sum", sync_dist=True)

        def on_train_batch_end(self, *_):
            if self.trainer.is_global_zero:
                torch.rand(3)

        def configure_optimizers(self):
            return torch.optim.SGD(self.parameters(), 0.5)

    devices, cp_size = map(int, sys.argv[1:])
    lightning.seed_everything(0, workers=True)
    module, ids = Module(), torch.randint(50, (12, 40))
    start = torch.nn.utils.parameters_to_vector(module.parameters()).detach()
    strategy = SeqSyncStrategy(cp_size=cp_size) if cp_size > 0 else "auto"
    if cp_size < 0:
        module.configure_model = lambda: seqsync.torch.parallelize(module.model)
    trainer = lightning.Trainer(
        accelerator="cpu", devices=devices, strategy=strategy, max_steps=3, logger=False,
        accumulate_grad_batches=2, enable_checkpointing=False, enable_progress_bar=False,
        num_sanity_val_steps=0,
    )
    loader = torch.utils.data.DataLoader(ids, shuffle=True)
    trainer.fit(module, loader)
    logs = module.logs + trainer.validate(module, loader, verbose=False)
    assert not cp_size or seqsync.torch.explain(module).split_share > 0.9
    change = torch.nn.utils.parameters_to_vector(module.parameters()) - start
    if trainer.is_global_zero:
        open("result.json", "w").write(json.dumps([logs, change.tolist()]))
"""


def run_script(script, *arguments, launcher=(sys.executable,), result="result.json"):
    place = Place()
    try:
        (path := place.folder / "script.py").write_text(script)
        process = place.start(*launcher, path, *arguments, OMP_NUM_THREADS=1)
        errors = process.communicate(timeout=300)[1].decode()
        assert process.returncode == 0, errors
        return json.loads((place.folder / result).read_text())
    finally:
        place.close()


def forked(script, *arguments, result="result.json"):
    """As `run_script`, for `launch`, whose ranks need not import anything again."""

    def run(folder, _):
        os.chdir(folder)
        sys.argv = ["script.py", *map(str, arguments)]
        exec(script, {"__name__": "__main__"})
        is_first = os.environ.get("RANK", "0") == "0"
        return is_first and json.loads((folder / result).read_text())

    return run


TWO = *TORCHRUN, "--standalone", "--nproc-per-node", 2


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "groups, launcher",
    [(1, TWO), (2, [sys.executable])],
    ids=["torchrun", "own"],
)
def test_lightning(launch_with_line, groups, launcher):
    importlib.import_module("lightning")
    script = textwrap.dedent(LIGHTNING)
    actual = run_script(script, 2 * groups, 2, launcher=launcher)
    assert_same(
        {"Lightning": actual}, {"Lightning": launch_with_line(forked(script, groups, 0), groups)}
    )
    with pytest.raises(pytest.fail.Exception, match=r"pass strategy=SeqSyncStrategy\(\)"):
        launch_with_line(forked(script, 2, -1), 2)


def without(package):
    return f"sys.modules[{package!r}] = None  # as if it were not installed"


# What replaces the script's import of Lightning.
OTHER_IMPORTS = {
    "only lightning": [without("pytorch_lightning"), "import lightning"],
    "only pytorch_lightning": [without("lightning"), "import pytorch_lightning as lightning"],
    "both": ["import lightning", "import pytorch_lightning as lightning"],
    "lightning last": [
        "import pytorch_lightning, seqsync.integrations.lightning",
        "import lightning",
    ],
    "pytorch_lightning last": [
        "import seqsync.integrations.lightning",
        "import pytorch_lightning as lightning",
    ],
}


def after_new_imports(run):
    """pytest's process may have imported either package, and the strategy."""

    def main(folder, added):
        packages = "lightning", "lightning_fabric", "pytorch_lightning"
        for name in list(sys.modules):
            if name.partition(".")[0] in packages or name == "seqsync.integrations.lightning":
                del sys.modules[name]
        return run(folder, added)

    return main


@pytest.mark.cases(
    prerelease=["only pytorch_lightning", "both", "lightning last", "pytorch_lightning last"]
)
@pytest.mark.thorough
@pytest.mark.parametrize("imports", OTHER_IMPORTS)
def test_the_strategy_serves_both_packages_of_lightning(launch_with_line, imports):
    importlib.import_module("lightning")
    script = textwrap.dedent(LIGHTNING)
    other = script.replace("import lightning\n", "\n".join([*OTHER_IMPORTS[imports], ""]))
    actual = launch_with_line(after_new_imports(forked(other, 2, 2)), 2)
    assert_same({"Lightning": actual}, {"Lightning": launch_with_line(forked(script, 1, 0), 1)})


def subclass_in_both_packages(*_):
    import lightning
    import pytorch_lightning

    from seqsync.integrations.lightning import SeqSyncStrategy

    class Subclass(SeqSyncStrategy):
        def describe(self):
            return self.cp_size, super().process_group_backend

    options = {"accelerator": "cpu", "devices": 2, "logger": False}
    for package in lightning.pytorch, pytorch_lightning:
        strategy = Subclass(cp_size=2, process_group_backend="gloo")
        assert package.Trainer(strategy=strategy, **options).strategy is strategy
        assert isinstance(strategy, Subclass) and strategy.describe() == (2, "gloo")
        assert strategy.training_step.__module__.startswith(package.__name__)

        strategy = package.Trainer(strategy=SeqSyncStrategy(cp_size=2), **options).strategy
        copied = pickle.loads(pickle.dumps(strategy))  # as start_method="spawn" does
        assert type(copied) is type(strategy) and copied.cp_size == 2


def test_the_strategy_can_be_subclassed_and_pickled_in_both_packages(launch_with_line):
    importlib.import_module("lightning")
    launch_with_line(subclass_in_both_packages, 1)


@pytest.mark.prerelease
def test_seqsync_verify_leaves_the_training_of_frameworks_alone(
    launch_with_line, monkeypatch, capfd
):
    importlib.import_module("lightning")
    script = textwrap.dedent(LIGHTNING)
    monkeypatch.setenv("SEQSYNC_VERIFY", "1")
    actual = launch_with_line(forked(script, 4, 2), 4)
    assert "those of the unsplit model" in capfd.readouterr().err
    assert_same({"Lightning": actual}, {"Lightning": launch_with_line(forked(script, 2, 0), 2)})
    compare(launch_with_line, with_accelerate, groups=[2])
    assert "those of the unsplit model" in capfd.readouterr().err


@pytest.mark.prerelease
def test_the_sft_example_has_the_losses_of_one_process(launch_with_line, tmp_path):
    script = (Path(__file__).parents[3] / "client/python/examples/sft.py").read_text()
    tokenizer = transformers.AutoTokenizer.from_pretrained("HuggingFaceTB/SmolLM2-135M-Instruct")
    tokenizer.save_pretrained(tmp_path / "model")
    tiny(vocab_size=len(tokenizer), initializer_range=0.2).save_pretrained(tmp_path / "model")
    options = "--model", tmp_path / "model", "--tokens", 300, "--steps", 3
    plain = "\n".join(line for line in script.splitlines() if "seqsync" not in line)
    log = "out/sft/trainer_state.json"
    states = (
        run_script(script, *options, launcher=TWO, result=log),
        launch_with_line(forked(plain, *options, result=log), 1),
    )
    for key in ("loss", "grad_norm"):
        actual, expected = ([x[key] for x in state["log_history"][:3]] for state in states)
        assert actual == pytest.approx(expected, rel=1e-4)


def collectives_of_processes(folder, added):
    import torch.distributed.checkpoint as dcp
    from accelerate import Accelerator, utils

    accelerator = Accelerator(cpu=True)
    model = torch.nn.Linear(8, 8)
    rank = seqsync.torch.rank()
    model.register_buffer("sparse", (torch.eye(4) * (1 - rank)).to_sparse())
    model.register_buffer("expanded", torch.full((1, 3), rank).expand(4, 3))
    added(model, accelerator=accelerator)
    assert model.sparse.to_dense().equal(torch.eye(4))
    assert not model.expanded.any()

    if rank == 1:
        accelerator.set_trigger()
    assert accelerator.check_trigger()
    assert not accelerator.check_trigger()

    x = torch.tensor(rank)
    with pytest.warns(seqsync.SeqsyncWarning, match="takes 1 for a rank"):
        dist.broadcast(x, src=1)
    assert x == 1
    assert accelerator.process_index == rank // 2
    for call in (dist.broadcast, dist.send, dist.recv, utils.broadcast):
        with pytest.raises(seqsync.UnsupportedError, match="takes 1 for a rank"):
            call(x, 3 % accelerator.num_processes)
    for source in (1, 5 % accelerator.state.num_processes, (accelerator.num_processes - 1) * 2):
        sent = torch.tensor(rank)
        dist.broadcast(sent, src=source)
        assert sent == source
    settings = {"groups": accelerator.num_processes}
    assert yaml.safe_dump(settings) == "groups: 2\n"
    torch.save(settings, folder / f"{rank}.pt")
    assert torch.load(folder / f"{rank}.pt", weights_only=True) == {"groups": 2}

    with warnings.catch_warnings():
        warnings.simplefilter("error", seqsync.SeqsyncWarning)
        dist.broadcast(x, src=1, group=dist.group.WORLD)
        dist.broadcast(x, src=2)
        dist.all_reduce(x, dist.ReduceOp.MAX)
        dist.P2POp(dist.isend, x, 1)
        assert utils.reduce(x.float(), "mean") == 1
        assert accelerator.reduce(x) == 2
        assert accelerator.gather_for_metrics([rank // 2]) == [0, 1]
        torch.nn.parallel.DistributedDataParallel(torch.nn.Linear(2, 2))(torch.ones(2))
        dcp.save({"x": x}, checkpoint_id=folder / "checkpoint")

    differentiable = importlib.import_module("torch.distributed.nn").all_gather
    for call in (all_reduce, utils.gather, lambda x: utils.reduce(x, "sum"), differentiable):
        seqsync.errors._issued.clear()
        with pytest.warns(seqsync.SeqsyncWarning, match="once for every rank") as caught:
            call(x)
            call(x)
        assert sum(each.category is seqsync.SeqsyncWarning for each in caught) == 1

    with pytest.warns(seqsync.SeqsyncWarning, match="gives each rank a share"):
        with accelerator.split_between_processes([0, 1, 2, 3]) as share:
            assert utils.gather_object(share) == [0, 1, 2, 3]
    assert accelerator.gather(torch.tensor(rank)).tolist() == [0, 2]
    for collect in (accelerator.gather, accelerator.gather_for_metrics, accelerator.reduce):
        with accelerator.split_between_processes(torch.arange(4)) as share:
            with pytest.raises(seqsync.UnsupportedError, match="different values"):
                collect(share)
    with accelerator.split_between_processes([0, 1, 2, 3]):
        assert accelerator.gather(torch.tensor(rank // 2)).tolist() == [0, 1]


@pytest.mark.thorough
def test_buffers_triggers_and_raw_collectives_with_groups(launch_with_line):
    launch_with_line(collectives_of_processes, 4, 2)
