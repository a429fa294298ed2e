"""The processes of a comparison: started, told what to do over a socket (see channel.h), ended.

Every process carries a mark in its environment, dies with this one, and is ended by Processes.close()
at the latest, with whatever it started itself. Only what carries the mark is touched.
"""
import ctypes
import os
import signal
import socket
import struct
import subprocess
import time

MARK = "SEQSYNC_COMPARE_MARK"


class Failed(Exception):
    """A contender cannot go on; the text says why."""


def cpu_seconds(pid):
    """The processor time that all threads of a process have used, in user and kernel mode."""
    clock = ctypes.c_int()
    error = ctypes.CDLL(None).clock_getcpuclockid(pid, ctypes.byref(clock))
    if error:
        raise OSError(error, f"process {pid}: {os.strerror(error)}")
    return time.clock_gettime(clock.value)


class Rank:
    """The connection to one process of a contender."""

    def __init__(self, connection, lines, number):
        self.connection, self.lines, self.number = connection, lines, number
        self.pid = struct.unpack("3i", connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, 12))[0]

    def send(self, line):
        self.connection.sendall((line + "\n").encode())

    def answer(self, seconds):
        """The numbers of an "ok"."""
        self.connection.settimeout(seconds)
        try:
            words = self.lines.readline().split()
        except OSError as error:
            raise Failed(f"rank {self.number} does not answer: {error}") from error
        if not words:
            raise Failed(f"rank {self.number} is gone")
        if words[0] != "ok":
            raise Failed(f"rank {self.number}: {' '.join(words[1:])}")
        return [float(word) for word in words[1:]]


class Processes:
    """Whatever a comparison started, and the socket that it is spoken to by."""

    def __init__(self, folder):
        self.folder = folder
        self.path = os.path.join(folder, "driver")
        self.mark = f"{os.getpid()}.{time.monotonic_ns()}"
        self.started = []
        self.waiting = []  # (name, Rank) that said hello and were not asked for yet
        self.listener = socket.socket(socket.AF_UNIX)
        self.listener.bind(self.path)
        self.listener.listen(128)

    def start(self, name, argv, environment=None, netns=None):
        """Starts a process whose output goes to a file of its @name."""
        enter = ["ip", "netns", "exec", netns] if netns else []
        with open(self.log(name), "ab") as log:
            process = subprocess.Popen(
                ["setpriv", "--pdeathsig", "KILL"] + enter + argv,
                env=dict(os.environ, **(environment or {}), **{MARK: self.mark}),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=subprocess.STDOUT,
                process_group=0,  # not a session: processors would be shared out by sessions
            )
        process.name = name
        self.started.append(process)
        return process

    def log(self, name):
        return os.path.join(self.folder, name + ".log")

    def log_end(self, name):
        """The first and the last words of a process, on one line."""
        try:
            with open(self.log(name), errors="replace") as log:
                text = " ".join(word for word in log.read().split() if word.strip("-"))
        except OSError:
            return ""
        return text if len(text) <= 300 else f"{text[:150]} ... {text[-150:]}"

    def greet(self, name, count, processes, seconds=120):
        """Waits until the @count ranks of contender @name have connected; they are in order."""
        deadline = time.monotonic() + seconds
        while sum(who == name for who, _ in self.waiting) < count:
            gone = [p for p in processes if p.poll() is not None]
            if gone:
                raise Failed(f"ended with {gone[0].returncode}: {self.log_end(gone[0].name)}")
            if time.monotonic() > deadline:
                raise Failed(f"not there in {seconds} s: {self.log_end(processes[0].name)}")
            self.accept_one()
        mine = [rank for who, rank in self.waiting if who == name]
        self.waiting = [pair for pair in self.waiting if pair[0] != name]
        return sorted(mine, key=lambda rank: rank.number)

    def accept_one(self):
        self.listener.settimeout(0.2)
        try:
            connection, _ = self.listener.accept()
        except socket.timeout:
            return
        connection.settimeout(60)
        lines = connection.makefile("r")
        words = lines.readline().split()
        if len(words) == 3 and words[0] == "hello":
            self.waiting.append((words[1], Rank(connection, lines, int(words[2]))))

    def end(self, processes, seconds=10):
        """Ends these: politely, and if that does not help, at once."""
        for process in processes:
            if process.poll() is None:
                process.terminate()
        deadline = time.monotonic() + seconds
        for process in processes:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                os.killpg(process.pid, signal.SIGKILL)
                process.wait()

    def close(self):
        """Ends all, and what they left; names nobody who does not carry the mark."""
        for _, rank in self.waiting:
            rank.connection.close()
        self.listener.close()
        self.end(self.started)
        for pid in self.marked():
            try:
                os.kill(pid, signal.SIGKILL)
            except ProcessLookupError:
                pass

    def marked(self):
        wanted = f"{MARK}={self.mark}".encode()
        for name in os.listdir("/proc"):
            if name.isdigit() and int(name) != os.getpid():
                try:
                    with open(f"/proc/{name}/environ", "rb") as file:
                        if wanted in file.read().split(b"\0"):
                            yield int(name)
                except OSError:
                    pass  # it has ended meanwhile, or is not ours
