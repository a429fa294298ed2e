"""Every test that some runs of CI leave out, or run at a smaller size, is in a share."""

import collections

from suite import choice, shares

GREATEST_EXCESS = 0.1  # of the costliest share over the mean


def test_the_changed_folders_come_first_with_all_their_shares():
    changed = tuple(choice.tests_of(f"{choice.PACKAGE}torch/_split/backward/reducers.py"))
    order = choice.in_order(shares.times(), changed, {3})
    first = [name for name in shares.times() if name.startswith(changed)]
    files = [name.partition("::")[0].removeprefix(choice.TESTS) for name in order]
    assert "_split/test_loops.py" in files
    assert "_split/test_loops.py" not in files[files.index("_split/test_soak.py") :]
    assert set(order[: len(first)]) == set(first)
    assert {shares.dealt()[name] for name in order[len(first) :]} == {3}


def test_the_table_of_folders_names_files_that_exist():
    for source, tests in choice.TESTS_OF.items():
        for start in choice.PACKAGE + source, *(choice.TESTS + x for x in tests.split()):
            assert list(shares.TOP.glob(f"{start}*")), start


def test_each_recorded_test_exists():
    assert [name for name in shares.times() if not shares.exists(name)] == []


def test_the_times_of_a_slower_machine_are_scaled():
    recorded = {"a": 10, "b": 20, "not run": 7}
    measured = {"a": 30, "b": 30, "new": 12, "cheap": 6}
    assert shares.updated(recorded, measured) == {"a": 15, "b": 15, "not run": 7, "new": 6}


def test_each_c_test_with_a_full_size_has_one_line():
    sources = (shares.TOP / "tests").rglob("*.c")
    with_full_size = [path.stem for path in sources if "thorough()" in path.read_text()]
    listed = [name for name in shares.times() if "::" not in name]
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
        "python/suite/choice.py",
        "python/suite/test_shares.py",
        "support/thorough.h",
    }


def test_the_shares_cost_about_the_same():
    seconds = collections.Counter()
    for name, share in shares.dealt().items():
        seconds[share] += shares.times()[name]
    mean = seconds.total() / len(seconds)
    assert max(seconds.values()) <= (1 + GREATEST_EXCESS) * mean, seconds


def test_any_four_shares_in_a_row_have_each_unlisted_thorough_test_once():
    dealt = [shares.shares_of(f"test_{number}") for number in range(100)]
    assert set().union(*dealt) == set(shares.SHARES)
    for first in range(len(shares.SHARES) - 3):
        assert all(len(each & set(range(first, first + 4))) == 1 for each in dealt)
