"""How contenders are measured: in turns, each as often as its speed asks for."""
import contextlib
import os
import shutil
import statistics
import tempfile
import time
from typing import NamedTuple

from hosts import PREFIX, is_running
from processes import Failed, Processes

SAMPLE_SECONDS = 0.02  # a sample has as many operations as take so long
OPERATIONS_MAX = 2000
GIB = 2**30


class Rounds(NamedTuple):
    """How often contenders take turns: @least times, and then until @seconds are over or @most."""

    least: int
    most: int
    seconds: float

    def each(self):
        begun = time.monotonic()
        done = 0
        while done < self.least or (done < self.most and time.monotonic() - begun < self.seconds):
            yield done
            done += 1


def busy_share(action):
    """What @action returns, and the share of all processors that was busy meanwhile."""

    def ticks():
        with open("/proc/stat") as file:
            numbers = [int(word) for word in file.readline().split()[1:9]]
        return sum(numbers), numbers[3] + numbers[4]

    total, idle = ticks()
    result = action()
    total_after, idle_after = ticks()
    return result, 1 - (idle_after - idle) / max(1, total_after - total)


class Measured:
    """Seconds of an operation in each round, by contender; and the other figures of its answers."""

    def __init__(self, failures=None):
        self.seconds, self.others = {}, {}
        self.cpu_seconds = {}  # of all of a contender's processes, for an operation in each round
        self.libraries = {}  # the versions of what encrypts, for contenders that do
        self.bytes = 0  # of an operation
        self.failures = dict(failures or {})  # why a contender has no figures

    def has(self, *names):
        return all(self.seconds.get(name) for name in names)

    def why(self, *names):
        return "; ".join(self.failures[name] for name in names if name in self.failures)

    def median(self, name):
        return statistics.median(self.seconds[name])

    def side(self, name):
        """A contender's median rate and processor time, both by the bytes of one rank's buffer."""
        return {
            "contender": name,
            "gib_per_second": self.bytes / GIB / self.median(name),
            "cpu_seconds_per_gib": statistics.median(self.cpu_seconds[name]) * GIB / self.bytes,
            "library": self.libraries.get(name),
        }

    def keep_fastest(self, name, variants):
        """Makes one contender, @name, of several @variants."""
        finished = [who for who in variants if self.has(who)]
        if finished:
            best = min(finished, key=self.median)
            self.seconds[name], self.cpu_seconds[name] = self.seconds[best], self.cpu_seconds[best]
            for who in finished:
                del self.seconds[who], self.cpu_seconds[who]
        elif variants:
            self.failures[name] = self.why(*variants)


@contextlib.contextmanager
def workshop():
    """A folder for sockets, configurations and logs, and the processes that use it."""
    folder = tempfile.mkdtemp(prefix=f"{PREFIX}{os.getpid()}-")
    processes = Processes(folder)
    try:
        yield processes
    finally:
        processes.close()
        shutil.rmtree(folder, ignore_errors=True)


def sweep():
    """Removes the folders of comparisons that were killed."""
    folder = tempfile.gettempdir()
    for name in os.listdir(folder):
        pid = name[len(PREFIX):].split("-")[0]
        if name.startswith(PREFIX) and pid.isdigit() and not is_running(int(pid)):
            shutil.rmtree(os.path.join(folder, name), ignore_errors=True)


def enter(starters):
    """Starts contenders, [(name, function)]; also returns why those that cannot start did not."""
    entrants, failures = [], {}
    for name, starter in starters:
        try:
            entrants.append(starter())
        except Failed as error:
            failures[name] = f"{name}: {error}"
    return entrants, failures


class Race:
    """One size for several contenders. Who fails is stopped, and leaves the list of entrants."""

    def __init__(self, entrants, failures):
        self.entrants = entrants
        self.measured = Measured(failures)
        self.operations = {}

    def attempt(self, contender, action):
        """What the action returns, or None if the contender fails at it."""
        try:
            return action()
        except Failed as error:
            self.measured.failures[contender.name] = str(error)
            self.measured.seconds.pop(contender.name, None)
            self.entrants.remove(contender)
            contender.stop()
            return None

    def each(self, action):
        """Lets all that are left do something, one after the other."""
        for contender in list(self.entrants):
            self.attempt(contender, lambda: action(contender))

    def prepare(self, contender, size):
        contender.prepare(size)
        wanted = SAMPLE_SECONDS / max(contender.run(1)[0], 1e-9)
        self.operations[contender] = max(1, min(OPERATIONS_MAX, int(wanted)))

    def turn(self, contender, watch):
        count = self.operations[contender]
        before = contender.cpu_seconds()
        figures = watch(contender.name, count, lambda: contender.run(count))
        used = contender.cpu_seconds() - before
        self.measured.cpu_seconds.setdefault(contender.name, []).append(used / count)
        self.measured.seconds.setdefault(contender.name, []).append(figures[0])
        self.measured.others.setdefault(contender.name, []).append(figures[1:])


def interleave(entrants, failures, size, rounds, watch=None):
    """
    Lets all contenders do the same, in turns. @watch(name, operations, run) is called for each turn:
    it calls run() once, and returns what that returns.
    """
    race = Race(entrants, failures)
    race.measured.bytes = 4 * size
    race.measured.libraries = {contender.name: contender.library for contender in entrants}
    race.each(lambda contender: race.prepare(contender, size))
    for _ in rounds.each():
        race.each(lambda contender: race.turn(contender, watch or (lambda name, count, run: run())))
    race.each(lambda contender: contender.ask("release"))
    return race.measured
