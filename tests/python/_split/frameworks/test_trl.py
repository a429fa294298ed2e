"""Each trainer of TRL has the weights and all logs of its plain run under SEQSYNC_SPLIT."""

import functools
import importlib
import inspect
import os
import textwrap

import datasets
import pytest
import transformers
from support.frameworks.trainers import LENGTHS, SGD, assert_same, lora, trl_parts
from support.frameworks.trl_runs import case, dialogues, other_model, texts
from support.gpus import warned
from support.split.trainer_runs import EVALUATING, compare, trained
from support.split.variable import set_variable
from support.tiny_models import tiny
from support.versions import needs

import seqsync.torch

pytestmark = pytest.mark.slow

SAMPLING = {"per_device_train_batch_size": 2, "gradient_accumulation_steps": 2}
SAMPLING |= {"num_generations": 4, "max_completion_length": 20}


def reward(completion_ids, **_):
    return [float(sum(ids)) for ids in completion_ids]


def prompts(dataset):
    return dataset(prompt=LENGTHS)


def pairs(dataset):
    return dataset(prompt=LENGTHS[:12], chosen=LENGTHS[1:], rejected=LENGTHS[:0:-1])


def judged(dataset):
    answers = dataset(prompt=LENGTHS[:12], completion=LENGTHS[1:])
    return answers.add_column("label", [i % 3 == 0 for i in range(12)])


def with_context(dataset):
    return dataset(prompt=LENGTHS[:12], privileged_context=LENGTHS[1:])


def classifier():
    config = tiny().config
    config.num_labels = 1
    config.pad_token_id = 0
    transformers.set_seed(0)
    return transformers.LlamaForSequenceClassification(config)


def in_float64():
    return tiny().double()


def rloo_in_float32(folder):
    """RLOO's loss is a sum of large terms that cancel, so in float32 only their rounding is left.
    This case compares the weights and the other logs. The one in float64 also checks the loss."""
    logs, change = case("RLOO", prompts, SAMPLING, peft_config=lora, **REWARDED)(folder)
    losses = "loss", "train_loss"
    return [{key: x for key, x in log.items() if key not in losses} for log in logs], change


def experimental(home, name, data, options=(), **others):
    return case(name, data, options, home=f"trl.experimental.{home}", **others)


REWARDED = {"reward_funcs": lambda: reward}
TAUGHT = {"teacher_model": other_model}
PAIRED = {"per_device_train_batch_size": 2}
USUAL = {
    "SFT": case("SFT", texts, EVALUATING | {"gradient_accumulation_steps": 2}, peft_config=lora),
    "DPO": case("DPO", pairs, EVALUATING, ref_model=other_model),
    "GRPO": case("GRPO", prompts, SAMPLING | {"top_entropy_quantile": 0.3}, **REWARDED),
}
OTHERS = {
    "SFT, smoothed": case("SFT", texts, {"label_smoothing_factor": 0.1}),
    "DPO, LoRA": case("DPO", pairs, {"ld_alpha": 0.5}, peft_config=lora),
    "DPO, noise": case("DPO", pairs, {"neftune_noise_alpha": 5.0}, peft_config=lora),
    "GRPO, KL": case("GRPO", prompts, SAMPLING | {"beta": 0.1}, peft_config=lora, **REWARDED),
    "RLOO": rloo_in_float32,
    "RLOO, float64": case(
        "RLOO", prompts, SAMPLING, new_model=in_float64, peft_config=lora, **REWARDED
    ),
    "Reward": case("Reward", pairs, EVALUATING, new_model=classifier),
    "KTO": case("KTO", judged, PAIRED, ref_model=other_model),
    "Distillation": case(
        "Distillation",
        prompts,
        {"gradient_accumulation_steps": 2, "max_completion_length": 12},
        **TAUGHT,
    ),
}
EXPERIMENTAL = {
    "CPO": experimental("cpo", "CPO", pairs),
    "ORPO": experimental("orpo", "ORPO", pairs),
    "GKD": experimental("gkd", "GKD", dialogues, {"max_new_tokens": 12}, **TAUGHT),
    "GOLD": experimental("gold", "GOLD", dialogues, {"max_completion_length": 12}, **TAUGHT),
    "IWOPD": experimental("iw_opd", "IWOPD", dialogues, {"max_completion_length": 12}, **TAUGHT),
    "GMPO": experimental("gmpo", "GMPO", prompts, SAMPLING, **REWARDED),
    "SDFT": experimental("sdft", "SDFT", with_context, SAMPLING | {"distillation_topk": 8}),
    "SDPO": experimental("sdpo", "SDPO", with_context, SAMPLING, **REWARDED),
}


def of_all(cases, folder):
    return {name: each(folder) for name, each in cases.items()}


@pytest.fixture(autouse=True)
def imported():
    for kind in ("sft", "dpo", "grpo"):
        importlib.import_module(f"trl.trainer.{kind}_trainer")


@pytest.mark.thorough
@pytest.mark.xdist_group("frameworks")
def test_sft(launch, tmp_path):
    launch(compare, functools.partial(of_all, {"SFT": case("SFT", texts)}), tmp_path)


@pytest.mark.prerelease
@pytest.mark.oldest
def test_the_usual_trainers(launch, tmp_path):
    launch(compare, functools.partial(of_all, USUAL), tmp_path)


@pytest.mark.prerelease
@needs("trl", "1.20", "these trainers")
@pytest.mark.parametrize("cases", [OTHERS, EXPERIMENTAL], ids=["stable", "experimental"])
def test_the_other_trainers(launch, tmp_path, cases):
    launch(compare, functools.partial(of_all, cases), tmp_path)


@pytest.mark.prerelease
@needs("trl", "1.20", "the fused head")
def test_sft_and_dpo_need_no_replay(launch, tmp_path):
    cases = {name: (USUAL | OTHERS)[name] for name in ("SFT", "DPO, LoRA")}
    lines, _ = launch(compare, functools.partial(of_all, cases), tmp_path)
    assert lines and not any("repeats" in line for line in lines)


# Lines that a later release might add to `compute_loss`, and the warning that each must draw.
LATER_LINES = {
    "self._metrics[mode]['most'].append(self.accelerator.gather(loss).max().item())": None,
    "loss = loss / self.accelerator.gather(loss.detach()).max()": "its loss after a gather",
    "self._metrics[mode]['noise'].append(torch.rand(()).item())": "draws random numbers",
    "self.accelerator.is_main_process and self.state.epoch": "accelerator.is_main_process",
    "self.state.log_history.append({'calls': 1})": "uses self.state",
    "self._metrics[mode]['mode'].append(float(model.training))": "needs the real trainer",
}


def with_later_releases(folder):
    import trl

    trl.__version__ = "9.0.0"
    source = textwrap.dedent(inspect.getsource(trl.SFTTrainer.compute_loss))
    start, end = source.rsplit("    return ", 1)

    def train(line):
        names = {}
        exec(f"{start}    {line}\n    return {end}", vars(trl.trainer.sft_trainer), names)
        trl.SFTTrainer.compute_loss = names["compute_loss"]
        return {line: case("SFT", texts)(folder)}

    expected = {line: train(line) for line in LATER_LINES}
    log = set_variable(2)
    for line, reason in LATER_LINES.items():
        with warned() as messages:
            assert_same(train(line), expected[line])
        costs = [text for text in messages if "FLOPs" in text]
        if reason:
            assert len(costs) == 1 and reason in costs[0], costs
        else:
            assert not costs and not any("repeats" in text for text in log)


@needs("trl", "1.20", "the fused head")
@pytest.mark.thorough
def test_a_later_release_needs_no_replay_or_says_why(launch, tmp_path):
    launch(with_later_releases, tmp_path)


def with_subclass_of_sft(folder):
    import trl

    class Balanced(trl.SFTTrainer):
        def compute_loss(self, model, inputs, **options):
            loss = super().compute_loss(model, inputs, **options)
            return loss * loss.detach() / self.accelerator.gather(loss.detach()).max()

    tokenizer, dataset = trl_parts()
    config = trl.SFTConfig(str(folder), **SGD | {"max_steps": 2})
    trainer = Balanced(tiny(), config, train_dataset=texts(dataset), processing_class=tokenizer)
    return {"subclass": trained(trainer)}


@pytest.mark.thorough
def test_a_subclass_is_not_trusted_for_its_ancestor(launch, tmp_path):
    launch(compare, with_subclass_of_sft, tmp_path)


def with_precomputed_reference(folder):
    import trl

    tokenizer, dataset = trl_parts()
    saved = folder / f"pairs {os.environ.get('SEQSYNC_SPLIT')}"  # beside which TRL caches scores
    arguments = trl.DPOConfig(str(folder), **SGD, precompute_ref_log_probs=True)
    with arguments.main_process_first():
        if not saved.exists():
            pairs(dataset).save_to_disk(saved)
    reference = other_model()
    data = datasets.load_from_disk(saved)
    trainer = trl.DPOTrainer(
        tiny(), reference, arguments, train_dataset=data, processing_class=tokenizer
    )

    results = trained(trainer, models=[trainer.model])
    assert "SEQSYNC_SPLIT" not in os.environ or seqsync.torch.explain(reference).split_calls
    return {"precomputed": results}


@pytest.mark.thorough
def test_the_precomputed_scores_of_dpo_are_split(launch, tmp_path):
    launch(compare, with_precomputed_reference, tmp_path)
