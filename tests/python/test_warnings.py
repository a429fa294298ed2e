"""seqsync's warnings pass the filters that ignore all warnings, but not those that name them."""

import warnings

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
