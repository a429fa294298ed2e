"""`predict_with_generate` splits long prompts and gives the same tokens, or says how to split."""

import os
import warnings

import pytest
import torch
import transformers
from support.frameworks import cp_size_variable
from support.frameworks.trainers import padded
from support.split.variable import set_variable
from support.tiny_models import tiny

import seqsync.torch

pytestmark = [pytest.mark.slow, pytest.mark.thorough, pytest.mark.oldest]
LONG = 1030
WAYS = {
    "parallelize": lambda: None,
    "SEQSYNC_CP_SIZE": lambda: cp_size_variable.set_variable("2"),
    "SEQSYNC_SPLIT": lambda: set_variable(2),
}


def predict(folder, added, model=None, cls=None, lengths=(30, 40, LONG, 50), **options):
    """Returns the predictions, the most tokens that this rank computed at once, and warnings."""
    model = model or tiny()
    rows = [0]
    layer = next(x for x in model.modules() if isinstance(x, torch.nn.Linear))
    layer.register_forward_hook(lambda _, __, y: rows.append(seqsync.torch.local_part(y).shape[1]))
    arguments = transformers.Seq2SeqTrainingArguments(
        folder,
        predict_with_generate=True,
        per_device_eval_batch_size=1,
        use_cpu=True,
        report_to=[],
        disable_tqdm=True,
    )
    trainer = (cls or transformers.Seq2SeqTrainer)(model, arguments, padded)
    added(trainer)
    torch.manual_seed(1)
    prompts = [{"input_ids": torch.randint(3, 64, (length,))} for length in lengths]
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        output = trainer.predict(prompts, max_new_tokens=3, **options)
    said = [str(x.message) for x in caught if x.category is seqsync.SeqsyncWarning]
    return (output.predictions.tolist(), output.metrics["test_loss"]), max(rows), said


@pytest.mark.cases(
    prerelease=[
        "parallelize-1",
        "parallelize-2",
        "SEQSYNC_SPLIT-2",
        "SEQSYNC_CP_SIZE-1",
        "SEQSYNC_CP_SIZE-2",
    ]
)
@pytest.mark.parametrize("groups", [1, 2])
@pytest.mark.parametrize("way", ["parallelize", "SEQSYNC_SPLIT", "SEQSYNC_CP_SIZE"])
def test_long_prompts_are_split_and_give_the_same_tokens(launch_with_line, way, groups):
    def cases(folder, added):
        return [predict(folder, added, do_sample=samples) for samples in (False, True)]

    def with_seqsync(folder, added):
        WAYS[way]()
        return cases(folder, added)

    expected = launch_with_line(cases, 2 * groups if way == "SEQSYNC_SPLIT" else groups)
    actual = launch_with_line(with_seqsync, 2 * groups, 2 if way == "parallelize" else 0)
    for ((tokens, loss), rows, said), (reference, _, _) in zip(actual, expected, strict=True):
        assert (tokens, loss) == (reference[0], pytest.approx(reference[1], rel=1e-5))
        assert rows < 0.7 * LONG
        assert said == []


@pytest.mark.cases(prerelease=["SEQSYNC_SPLIT"])
@pytest.mark.parametrize("way", ["parallelize", "SEQSYNC_SPLIT"])
def test_whole_prompts_draw_one_warning_whose_remedy_works(launch_with_line, way):
    def main(folder, added):
        class Overriding(transformers.Seq2SeqTrainer):
            def prediction_step(self, *args, **kwargs):
                return super().prediction_step(*args, **kwargs)

        def run(setting, **options):
            os.environ["SEQSYNC_SPLIT_PREDICTIONS"] = setting
            _, rows, said = predict(folder, added, lengths=[LONG] * 4, **options)
            return rows < LONG, said

        WAYS[way]()
        for reason, options in {
            "in 16 bits": lambda: {"model": tiny().bfloat16()},
            "overrides": lambda: {"cls": Overriding},
        }.items():
            is_split, (warning,) = run("", **options())
            assert not is_split and reason in warning and "SEQSYNC_SPLIT_PREDICTIONS=1" in warning
            assert run("1", **options()) == (True, [])
        assert run("0") == (False, [])
        with pytest.raises(seqsync.Error, match="SEQSYNC_SPLIT_PREDICTIONS is 'yes'"):
            run("yes")

        sizes = {"d_model": 16, "d_kv": 8, "d_ff": 16, "num_layers": 1, "num_heads": 2}
        config = transformers.T5Config(vocab_size=64, decoder_start_token_id=0, **sizes)
        is_split, said = run("1", model=transformers.T5ForConditionalGeneration(config))
        assert not is_split and sum("encoder-decoder" in text for text in said) == 1

    launch_with_line(main, 2, 2 if way == "parallelize" else 0)
