"""The public docstrings are complete, and docs/reference/api.md follows them."""

import inspect
from pathlib import Path

import api

import seqsync.torch


def test_the_page_is_current():
    page = Path(__file__).parents[2] / "docs" / "reference/api.md"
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


def test_the_main_calls_have_an_example_and_list_errors():
    for name in "parallelize", "unsplit", "Context", "Elastic":
        assert api.sections(getattr(seqsync.torch, name))[1].keys() >= {"Example", "Raises"}, name
