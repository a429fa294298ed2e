"""A test file can be moved or deleted alone, because nothing imports it."""

import ast
from pathlib import Path

TESTS = Path(__file__).parents[2]


def imported_test_modules(source):
    names = []
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom):
            names += [f"{getattr(node, 'module', '')}.{alias.name}" for alias in node.names]
    return [name for name in names if ".test_" in f".{name}"]


def test_each_form_of_import_is_found():
    for source in (
        "import test_a",
        "import b.test_a",
        "from test_a import b",
        "from b import test_a",
    ):
        assert imported_test_modules(source), source


def test_nothing_imports_a_test_module():
    found = {str(x): imported_test_modules(x.read_text()) for x in TESTS.rglob("*.py")}
    assert {path: names for path, names in found.items() if names} == {}
