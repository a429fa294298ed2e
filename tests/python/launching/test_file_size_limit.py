"""The kernel applies `ulimit -f` to shared memory too."""

import pytest
from support.processes import finish

# Limits that the private daemon inherits, and a job with 8 MiB of gradients.
LIMITED = """
    import resource
    soft, hard = map(int, os.environ["LIMITS"].split())
    resource.setrlimit(resource.RLIMIT_FSIZE, (soft, hard))
    try:
        say(total(Session("a", [_c.BucketShape(2 << 20, _c.PARTIAL)], store=Files())))
    except seqsync.Error as error:
        say(error)
"""


def test_a_soft_limit_does_not_hold_for_the_daemon(place):
    ranks = place.ranks(LIMITED, [0, 0], LIMITS=f"{1 << 20} {1 << 30}")
    assert [finish(process) for process in ranks] == [("2\n", "")] * 2


@pytest.mark.parametrize("nodes", [[0, 0], [0, 1]])
def test_a_hard_limit_is_named_and_the_daemon_goes_on(place, nodes):
    script = (
        LIMITED
        + """
    session = Session("b")
    say(total(session))
    try:
        large_total(session)
    except seqsync.Error as error:
        say(error)
    """
    )
    for process in place.ranks(script, nodes, LIMITS=f"{1 << 20} {1 << 20}"):
        out, err = finish(process)
        gradients, total, collective = out.splitlines()
        assert "NO_CAPACITY" in gradients and "ulimit -f" in gradients
        assert (total, err) == ("2", "")
        assert "ulimit -f" in collective


def test_a_limit_that_allows_no_file_is_named(place):
    assert "ulimit -f allows 0 bytes" in finish(place.python(LIMITED, LIMITS="0 0"))[0]
