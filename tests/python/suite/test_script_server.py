"""A forked script ends as a real process would, or tests that use it could pass for nothing."""

import signal

from support.processes import finish, line

SCRIPT = """
import atexit
atexit.register(say, "at exit")
say(__name__, os.environ["GIVEN"], "torch" in sys.modules, "seqsync._startup" in sys.modules)
sys.exit(int(sys.stdin.readline()))
"""


def test_it_has_the_streams_variables_and_status_of_a_process(place, forked_python):
    process = place.start(forked_python, place.script(SCRIPT), GIVEN="yes", SEQSYNC_SPLIT=1)
    assert line(process) == "__main__ yes True True"
    process.stdin.write(b"7\n")
    assert finish(process, 7)[0] == "at exit\n"


def test_signals_end_it(place, forked_python):
    for number in signal.SIGTERM, signal.SIGKILL:
        process = place.start(forked_python, place.script("say('runs'); signal.pause()"))
        assert line(process) == "runs"
        process.send_signal(number)
        finish(process, -number)  # which waits until the fork has closed its streams
