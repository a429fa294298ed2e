"""Data and options for Trainer and TRL, and a comparison of their weights and logs."""

import numpy as np
import pytest
import torch
import transformers
from torch.nn import functional as F

import seqsync.torch
from support.parity import assert_close
from support.tiny_models import text

SGD = {"optim": "sgd", "learning_rate": 0.5, "warmup_steps": 1, "max_grad_norm": 1e9}
SGD |= {"use_cpu": True, "bf16": False, "disable_tqdm": True, "logging_steps": 1}
SGD |= {"save_strategy": "no", "report_to": [], "per_device_train_batch_size": 1, "max_steps": 3}
LENGTHS = 30, 49, 17, 40, 25, 22, 33, 28, 61, 19, 44, 36, 27
TIMES = "runtime", "per_second", "step_time", "mfu"


def weights(model):
    return torch.cat([p.detach().flatten() for p in model.parameters() if p.requires_grad]).numpy()


def assert_same(actual, expected):
    """Each maps the name of a case to its logs and the change of its weights."""
    assert actual.keys() == expected.keys()
    for name, (logs, change) in actual.items():
        tolerance = 5e-2 if "bf16" in name else 1e-4
        assert np.abs(change).max() > 1e-4, name
        assert_close(torch.tensor(change), torch.tensor(expected[name][1]), tolerance)
        for ours, theirs in zip(logs, expected[name][0], strict=True):
            ours, theirs = (
                {key: x for key, x in log.items() if not any(word in key for word in TIMES)}
                for log in (ours, theirs)
            )
            assert ours == pytest.approx(theirs, rel=tolerance, abs=1e-6, nan_ok=True), name


def trained(trainer, added, **options):
    start = weights(trainer.model)
    added(trainer)
    trainer.train(**options)
    if hasattr(trainer.model, "no_sync"):
        assert seqsync.torch.explain(trainer.model).split_share > 0.9
    return trainer.state.log_history, weights(trainer.model) - start


def samples():
    torch.manual_seed(1)
    return [{name: x[0] for name, x in text(1, n).items()} for n in LENGTHS]


def padded(rows, length=0):
    ids = torch.nn.utils.rnn.pad_sequence([row["input_ids"] for row in rows], batch_first=True)
    ids = F.pad(ids, (0, max(length - ids.shape[1], 0)))
    return {
        "input_ids": ids,
        "attention_mask": (ids > 0).long(),
        "labels": ids.where(ids > 0, -100),
    }


def accuracy(prediction):
    logits, labels = prediction.predictions[:, :-1], prediction.label_ids[:, 1:]
    return {"samples": len(labels), "accuracy": (logits.argmax(-1) == labels)[labels >= 0].mean()}


class Sample(transformers.TrainerCallback):
    def on_step_end(self, args, state, control, model, **_):
        if state.is_world_process_zero:
            model.generate(torch.tensor([[5, 6]]), do_sample=True, max_new_tokens=3)


def trl_parts():
    import datasets
    import tokenizers

    words = {"p": 0, "e": 2, **{f"w{i}": i for i in range(3, 97)}, "b": 1}
    inner = tokenizers.Tokenizer(tokenizers.models.WordLevel(words, unk_token="p"))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.Whitespace()
    tokenizer = transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner,
        pad_token="p",
        eos_token="e",
        model_input_names=["input_ids", "attention_mask"],
    )

    def dataset(**columns):
        return datasets.Dataset.from_dict(
            {
                name: [
                    " " + " ".join(f"w{3 + i * n % 90}" for i in range(n)) + " " for n in lengths
                ]
                for name, lengths in columns.items()
            }
        )

    return tokenizer, dataset


def lora():
    import peft

    return peft.LoraConfig(
        target_modules="all-linear", init_lora_weights=False, task_type="CAUSAL_LM"
    )
