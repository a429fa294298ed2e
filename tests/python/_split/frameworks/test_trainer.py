"""Trainers of transformers have the same run with SEQSYNC_SPLIT as without it."""

import copy
import functools
import importlib
import warnings

import pytest
import torch
import torch.nn.functional as F
import transformers
from support.frameworks.trainers import SGD, Sample, accuracy, padded, samples
from support.frameworks.zero_3 import configuration
from support.split.short import threshold
from support.split.trainer_runs import EVALUATING, compare, trained, with_uneven_evaluation
from support.split.variable import set_variable
from support.tiny_models import tiny
from support.versions import has, needs

import seqsync.torch
from seqsync.torch._core.consistency import handshakes

pytestmark = pytest.mark.slow


def with_trainer(folder):
    def new(**options):
        arguments = transformers.TrainingArguments(folder, **SGD | EVALUATING | options)
        return transformers.Trainer(
            tiny(), arguments, padded, samples(), samples()[:7],
            compute_metrics=accuracy, callbacks=[Sample()],
        )  # fmt: skip

    # 7 batches for each rank make a short last step.
    epoch = {"max_steps": -1, "num_train_epochs": 1, "gradient_accumulation_steps": 3}
    results = {"epoch": trained(new(**epoch, average_tokens_across_devices=False))}
    if not has("torch", "2.6"):  # before which transformers refuses to load an optimizer
        return results
    checkpoint = folder / "checkpoint-2"  # the run with the variable resumes that of the plain one
    if not checkpoint.exists():
        trained(new(save_strategy="steps", save_steps=2))
    results["resumed"] = trained(trainer := new(), resume_from_checkpoint=str(checkpoint))
    # A script may pass `ignore_keys` by position.
    _, logits, _ = trainer.prediction_step(trainer.model, padded(samples()[:2]), False, [])
    assert len(logits[0] if isinstance(logits, tuple) else logits) == 2
    return results


@pytest.mark.oldest
def test_trainer(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    (line,) = launch(compare, with_trainer, tmp_path)[0]
    assert line.endswith("LlamaForCausalLM over groups of 2 ranks; the daemon sums the gradients")


def with_dynamic_rope(folder):
    """The longer batch of one rank must not leave its frequencies to the other."""
    rope = {"rope_type": "dynamic", "factor": 4.0, "rope_theta": 1e4}
    name = "rope_parameters" if has("transformers", "5.0") else "rope_scaling"
    model = tiny(max_position_embeddings=16, **{name: rope})
    arguments = transformers.TrainingArguments(folder, **SGD)
    return {"RoPE": trained(transformers.Trainer(model, arguments, padded, samples()))}


def with_teachers(folder):
    class Distilling(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            with torch.no_grad():
                target = sum(x(**inputs).logits.softmax(-1) for x in self.committee)
            logits = model(**inputs).logits
            return F.cross_entropy(logits.flatten(0, 1), target.flatten(0, 1) / 2)

    arguments = transformers.TrainingArguments(folder, **SGD)
    trainer = Distilling(tiny(), arguments, padded, samples())
    trainer.committee = [tiny(initializer_range=x).eval() for x in (0.05, 0.1)]
    return {"teachers": trained(trainer, models=[trainer.model, *trainer.committee])}


def with_loss_module(folder, **options):
    """As in sentence-transformers, the loss is a module that holds the model."""

    class Loss(torch.nn.Module):
        def forward(self, inputs):
            return self.model(**inputs).loss

    class Trainer(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            self.loss.model = model
            return self.loss(inputs)

    arguments = transformers.TrainingArguments(folder, **SGD | options)
    trainer = Trainer(copy.deepcopy(initial_model()), arguments, padded, samples())
    trainer.loss = Loss()
    trainer.loss.model = trainer.model
    return {"loss module": trained(trainer)}


def with_evaluation_first(folder):
    """Until DDP has the model, each rank has a head of its own."""
    model = tiny()
    torch.manual_seed(torch.distributed.get_rank())
    torch.nn.init.normal_(model.lm_head.weight, std=0.02)
    arguments = transformers.TrainingArguments(folder, **SGD)
    trainer = transformers.Trainer(model, arguments, padded, samples(), samples()[:4])
    first = trainer.evaluate()
    vars(model).pop("_is_accelerate_prepared", None)  # with which accelerate would leave out DDP
    logs, change = trained(trainer)
    return {"evaluation first": ([{"loss": first["eval_loss"]}, *logs], change)}


def with_copy_as_teacher(folder):
    class Distilling(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            if self.state.global_step == 1:
                self.teacher_model = copy.deepcopy(self.model).eval().requires_grad_(False)
            output = model(**inputs)
            if self.state.global_step < 2:
                return output.loss
            return output.loss + (output.logits - self.teacher_model(**inputs).logits).abs().mean()

    arguments = transformers.TrainingArguments(folder, **SGD)
    return {"copy": trained(Distilling(tiny(), arguments, padded, samples()))}


def with_rare_calls(folder):
    results = with_dynamic_rope(folder) | with_teachers(folder) | with_uneven_evaluation(folder)
    results |= with_loss_module(folder) | with_evaluation_first(folder)
    return results | with_copy_as_teacher(folder)


def with_judge(folder, **options):
    """Rank 0 alone calls it before the model in one step, and after it in the next."""

    class Judging(transformers.Trainer):
        def weight(self, inputs, step):
            if (self.state.global_step, self.args.process_index) != (step, 0):
                return 1
            with torch.no_grad():
                return self.judge(**inputs).loss / 4

        def compute_loss(self, model, inputs, **_):
            return self.weight(inputs, 0) * model(**inputs).loss * self.weight(inputs, 1)

    arguments = transformers.TrainingArguments(folder, **SGD | options)
    # No rank may have to notice that the other has gone on to a collective.
    handshakes._POST_AFTER_SECONDS[handshakes.Intent.CALL] = float("inf")
    trainer = Judging(copy.deepcopy(initial_model()), arguments, padded, samples())
    trainer.judge = copy.deepcopy(initial_model()).eval()
    with warnings.catch_warnings():
        warnings.filterwarnings("ignore", ".*other ranks do not make the call")
        return {"judge": trained(trainer)}


@pytest.mark.prerelease
def test_a_call_of_one_rank_runs_whole(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(compare, with_judge, tmp_path)


@pytest.mark.daemon_route
@pytest.mark.oldest
@pytest.mark.thorough
def test_state_teachers_and_evaluation(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(compare, with_rare_calls, tmp_path)


def _with_teacher_in_a_closure(folder):
    set_variable(2)  # before any model exists, as at Python's start
    teacher = tiny(initializer_range=0.05).eval()

    class Distilling(transformers.Trainer):
        def compute_loss(self, model, inputs, **_):
            with torch.no_grad():
                target = teacher(**inputs).logits
            return (model(**inputs).logits - target).square().mean()

    arguments = transformers.TrainingArguments(folder, **SGD)
    rows = [{"input_ids": x} for x in torch.randint(3, 90, (6, 70))]
    trainer = Distilling(tiny(), arguments, padded, rows)
    with threshold(0):  # The teacher's later calls would fit.
        trainer.train()
    assert seqsync.torch.explain(teacher).batches == seqsync.torch.explain(trainer.model).batches


@pytest.mark.prerelease
def test_a_teacher_that_the_trainer_does_not_have_is_split(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    launch(_with_teacher_in_a_closure, tmp_path)


def with_options(folder, **options):
    options = SGD | EVALUATING | {"max_steps": 2, "gradient_accumulation_steps": 2} | options
    arguments = transformers.TrainingArguments(folder, **options)
    trainer = transformers.Trainer(tiny(), arguments, padded, samples(), samples()[:4])
    return {"bf16" if arguments.bf16 else "float32": trained(trainer)}


@pytest.mark.prerelease
def test_two_groups_with_checkpoints_in_bf16(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    cases = functools.partial(with_options, bf16=True, gradient_checkpointing=True)
    launch(compare, cases, tmp_path, workers=4)


@pytest.mark.prerelease
@needs("torch", "2.12", "compiling a split model")
def test_a_compiled_model(launch, tmp_path):
    importlib.import_module("transformers.trainer")
    cases = functools.partial(with_options, torch_compile=True, torch_compile_backend="eager")
    launch(compare, cases, tmp_path)


initial_model = functools.cache(tiny)  # after a run, transformers would build it under zero.Init


def with_zero_3(folder):
    config = configuration() | {"gradient_accumulation_steps": "auto"}
    options = SGD | EVALUATING | {"max_steps": 2, "max_grad_norm": 0}
    model = copy.deepcopy(initial_model())
    arguments = transformers.TrainingArguments(folder, deepspeed=config, **options)
    return {"ZeRO-3": trained(transformers.Trainer(model, arguments, padded, samples(), samples()))}


def with_zero_2(folder):
    config = configuration() | {"gradient_accumulation_steps": "auto"}
    config["zero_optimization"] = {"stage": 2, "reduce_bucket_size": 100000}
    options = {"deepspeed": config, "max_grad_norm": 0}
    return with_loss_module(folder, **options) | with_judge(folder, **options)


@pytest.mark.prerelease
@pytest.mark.xdist_group("frameworks")
@pytest.mark.parametrize("cases", [with_zero_2, with_zero_3])
def test_trainer_with_zero(launch, with_deepspeed, tmp_path, cases):
    importlib.import_module("transformers.trainer")
    launch(compare, cases, tmp_path)
