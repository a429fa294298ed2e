"""patches.txt names a test for each patch."""

from seqsync import _patches, _patching
from suite.without_patches import TESTS, table


def is_patch(value):
    of_installs = _patching.import_finder.__code__
    return isinstance(value, _patching.Patch) or getattr(value, "__code__", None) is of_installs


def test_it_has_exactly_the_registered_patches():
    names = {name for name, x in (vars(_patching) | vars(_patches)).items() if is_patch(x)}
    assert len(names) == len(_patching.registry)
    assert table().keys() == names


def test_its_tests_exist():
    """Only without_patches.py checks their parameters, since that needs their imports."""
    for test in table().values():
        file, function = test.partition("[")[0].split("::")
        assert f"\ndef {function}(" in (TESTS / file).read_text(), test
