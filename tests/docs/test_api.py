"""The public docstrings are complete, and docs/reference/api.md follows them."""

import inspect
import pydoc
from pathlib import Path

import api

import seqsync.torch
from seqsync.torch._plan.shapes import PLACEMENTS, SPLITS, WIRE_FORMATS


def test_the_page_is_current():
    page = Path(__file__).parents[2] / "docs/reference/api.md"
    assert page.read_text() == api.render(), "run python tests/docs/api.py > docs/reference/api.md"


def test_docstrings_list_arguments_and_results():
    for _, name, value in api.entries():
        titled = api.sections(value)[1]
        described = (
            [term.lstrip("*") for term, _ in api.items(titled["Args"])] if "Args" in titled else []
        )
        assert described == [p.name for p in api.parameters(value) or ()], name
        if inspect.isfunction(value) and value.__annotations__["return"] != "None":
            assert titled.keys() & {"Returns", "Yields"}, name


def test_the_help_of_parallelize_describes_every_option_itself():
    parallelize = seqsync.torch.parallelize
    shown = pydoc.render_doc(parallelize, renderer=pydoc.plaintext)
    assert "Context" not in shown
    _, titled = api.sections(parallelize)
    described = dict(api.items(titled["Args"]))
    for option in inspect.signature(parallelize).parameters:
        assert not described[option].startswith(("See ", "As ")), option

    choices = {
        "placement": PLACEMENTS,
        "split": SPLITS,
        "transport": ("auto", "device", "daemon"),
        "wire_format": WIRE_FORMATS,
    }
    for option, values in choices.items():
        for value in values:
            assert f'- "{value}" ' in described[option], (option, value)


def test_the_main_calls_have_an_example_and_list_errors():
    for name in "parallelize", "unsplit", "Context", "Elastic":
        assert api.sections(getattr(seqsync.torch, name))[1].keys() >= {"Example", "Raises"}, name
