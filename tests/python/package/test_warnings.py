"""seqsync's warnings pass the filters that ignore all warnings, but not those that name them."""

import warnings
import weakref

import pytest

from seqsync import SeqsyncWarning, errors


def shown(text, *filters):
    """The warnings that two calls give. Python tries the last of `filters` first."""
    with warnings.catch_warnings(record=True) as caught:
        warnings.resetwarnings()
        for arguments in filters:
            warnings.filterwarnings("ignore", **arguments)
        for _ in range(2):
            errors.warn(text)
    return [(str(warning.message), warning.category) for warning in caught]


@pytest.mark.parametrize(
    "filters", [[], [{}], [{"category": UserWarning}], [{"message": "other"}, {}]], ids=str
)
def test_a_warning_is_shown_once_unless_a_filter_names_it(filters):
    text = f"slow with {filters}"
    assert shown(text, *filters) == [(text, SeqsyncWarning)]


@pytest.mark.parametrize(
    "named",
    [
        {"category": SeqsyncWarning},
        {"message": "silenced"},
        {"message": "silenced", "category": UserWarning},
    ],
    ids=str,
)
def test_a_filter_that_names_a_warning_silences_it(named):
    assert shown("silenced", named) == []
    assert shown("silenced", named, {"category": UserWarning}) == []
    assert shown("silenced", {"category": UserWarning}, named) == []


def test_a_key_warns_once_for_each_scope_and_memory_is_bounded():
    class Model:
        pass

    def is_issued(key, *scope):
        with warnings.catch_warnings(record=True) as caught:
            warnings.simplefilter("always")
            errors.warn("text", key, *scope)
        return bool(caught)

    first, second = Model(), Model()
    assert is_issued(None) and is_issued(None)
    for scope in ([], [first], [second]):
        assert is_issued("key of a test", *scope)
        assert errors.has_warned("key of a test", *scope)
        assert not is_issued("key of a test", *scope)

    assert all(is_issued(number, first) for number in range(errors._KEYS_MAX))
    assert not errors.has_warned("key of a test", first)
    reference = weakref.ref(first)
    del first
    assert reference() is None
