"""Data and runs for the trainers of TRL."""

import functools
import importlib
import os

import datasets
import tokenizers
import torch.distributed as dist
import transformers

from support.frameworks.trainers import LENGTHS, SGD, trl_parts
from support.split.trainer_runs import trained
from support.tiny_models import tiny

TEMPLATE = "{% for x in messages %}{{ x.content }} {% endfor %}"


def other_model():
    return tiny(initializer_range=0.05)


def texts(dataset):
    return dataset(text=LENGTHS)


def dialogues(dataset):
    rows = dataset(user=LENGTHS[:12], assistant=LENGTHS[1:])
    turns = [[{"role": role, "content": text} for role, text in row.items()] for row in rows]
    return datasets.Dataset.from_dict({"messages": turns})


def of_bytes():
    """Some trainers align the texts of two tokenizers."""
    letters = {letter: i for i, letter in enumerate(["p", "b", "e", *"wĠ0123456789"])}
    letters |= {f"<{i}>": i for i in range(len(letters), 97)}
    inner = tokenizers.Tokenizer(tokenizers.models.BPE(letters, []))
    inner.pre_tokenizer = tokenizers.pre_tokenizers.ByteLevel(add_prefix_space=False)
    inner.decoder = tokenizers.decoders.ByteLevel()
    return transformers.PreTrainedTokenizerFast(
        tokenizer_object=inner, pad_token="p", eos_token="e"
    )


def run(folder, name, data, options=(), home="trl", new_model=tiny, **makers):
    """`makers` return further arguments of the trainer."""
    os.environ["TRL_EXPERIMENTAL_SILENCE"] = "1"
    module = importlib.import_module(home)
    tokenizer, dataset = trl_parts()
    tokenizer = of_bytes() if data is dialogues else tokenizer
    tokenizer.chat_template = TEMPLATE
    options = SGD | {"max_steps": 2, "ddp_find_unused_parameters": False} | dict(options)
    arguments = {key: make() for key, make in makers.items()}
    arguments["model"] = new_model()
    for key in arguments.keys() & {"model", "teacher_model"}:  # some load them again by name
        arguments[key].config.name_or_path = path = str(folder / key)
        if dist.get_rank() == 0:
            arguments[key].save_pretrained(path)
            tokenizer.save_pretrained(path)
    dist.barrier()
    if "eval_strategy" in options:
        arguments["eval_dataset"] = data(dataset)
    config = getattr(module, f"{name}Config")(str(folder), **options)
    trainer = getattr(module, f"{name}Trainer")(
        args=config, train_dataset=data(dataset), processing_class=tokenizer, **arguments
    )
    return trained(trainer)


def case(name, data, options=(), **others):
    return functools.partial(run, name=name, data=data, options=options, **others)
