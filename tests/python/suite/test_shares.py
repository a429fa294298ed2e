"""Every test that some runs of CI leave out, or run at a smaller size, is in a share."""

import collections

import pytest

from suite import shares

GREATEST_EXCESS = 0.1  # of the costliest share over the mean


@pytest.mark.slow  # alone, it imports most test files
def test_each_line_names_python_tests_that_no_other_line_names(request):
    mistakes = []
    for file, entries in shares.by_file().items():
        module = pytest.Module.from_parent(request.session, path=shares.TOP / file)
        names = [shares.name_of(item) for item in module.collect()]
        for entry in entries:
            if not any(entry.matches(name) for name in names):
                mistakes.append(f"there is no test {entry.test}")
        for name in names:
            if sum(entry.matches(name) for entry in entries) > 1:
                mistakes.append(f"several lines name {name}")
    assert mistakes == []


def test_each_c_test_with_a_full_size_has_one_line():
    sources = (shares.TOP / "tests").rglob("*.c")
    with_full_size = [path.stem for path in sources if "thorough()" in path.read_text()]
    listed = [entry.test for entry in shares.entries() if "::" not in entry.test]
    assert sorted(listed) == sorted(with_full_size)


def test_no_test_reads_the_variables_itself():
    """It could then have a case that no share runs."""
    readers = {
        path.relative_to(shares.TOP / "tests").as_posix()
        for pattern in ("*.py", "*.[ch]")
        for path in (shares.TOP / "tests").rglob(pattern)
        if any(name in path.read_text() for name in ("SEQSYNC_TEST_THOROUGH", "SEQSYNC_TEST_SHARE"))
    }
    assert readers == {
        "python/suite/shares.py",
        "python/suite/test_shares.py",
        "support/thorough.h",
    }


def test_the_shares_cost_about_the_same():
    seconds = collections.Counter()
    for entry in shares.entries():
        seconds[entry.share] += entry.seconds
    mean = seconds.total() / len(seconds)
    assert max(seconds.values()) <= (1 + GREATEST_EXCESS) * mean, seconds


def test_any_four_shares_in_a_row_have_each_unlisted_thorough_test_once():
    dealt = [set(shares.shares_of_unlisted(f"test_{number}")) for number in range(100)]
    assert set().union(*dealt) == shares.all_shares()
    for first in range(len(shares.all_shares()) - 3):
        assert all(len(each & set(range(first, first + 4))) == 1 for each in dealt)
