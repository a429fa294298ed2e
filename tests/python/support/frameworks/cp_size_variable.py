"""Sets SEQSYNC_CP_SIZE in a rank, and makes a Trainer without the added line."""

import logging
import os
import site

import transformers

from support.frameworks.trainers import SGD, padded, samples
from support.split.variable import PTH
from support.tiny_models import tiny


def set_variable(value):
    """Runs the .pth file as Python's start would. Returns a list that collects the log."""
    lines = []
    logging.getLogger("seqsync").addFilter(lambda record: lines.append(record.getMessage()))
    os.environ["SEQSYNC_CP_SIZE"] = value
    site.addpackage(str(PTH.parent), PTH.name, set())
    return lines


def new_trainer(folder, model=None, cls=None, **options):
    arguments = transformers.TrainingArguments(folder, **SGD | {"max_steps": 2} | options)
    return (cls or transformers.Trainer)(model or tiny(), arguments, padded, samples(), samples())
