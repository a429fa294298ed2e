"""The run's own job: beside a late run, without a daemon at its start, and after its failure."""

import contextlib
import ctypes
import json
import multiprocessing
import os
import signal
import subprocess
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest
import torch
import torch.distributed as dist
from support.processes import DEADLINE, until
from support.split.jobs import Job, assert_same, error, run
from support.split.restarts import Service, meet
from support.split.sums import Product, compare_sums, summed_share, usual
from support.split.variable import set_variable

import seqsync
from seqsync import _c, _run_job, _session
from seqsync._holds import gate
from seqsync._library import NATIVE
from seqsync.torch._transport import daemon_sum

pytestmark = pytest.mark.slow
prerelease = pytest.mark.prerelease


def seqctl(service, node, *words):
    command = [NATIVE / "bin" / "seqctl", "--admin", f"{service.folder}/{node}/admin.sock", *words]
    return subprocess.run(command, capture_output=True, text=True, timeout=DEADLINE).stdout


class TwoRuns:
    """A healthy run restarts the daemon of `node`, while rank 1 of another is late at `place`."""

    def __init__(self, folder, place, node, ending, cause):
        self.service = Service(
            folder, "--set", f"timeouts.drain={8 if ending == 'limit' else 600}s"
        )
        self.place = place
        self.node = node
        self.ending = ending
        self.cause = cause
        self.steps = 0
        context = multiprocessing.get_context("fork")
        self.has_daemons, self.is_late, self.has_ended = (context.Event() for _ in range(3))
        self.pids = context.RawArray("i", 2)
        self.reader, self.writer = context.Pipe(duplex=False)

    def main(self):
        number, rank = divmod(int(os.environ["RANK"]), 2)
        name = ("healthy", "late")[number]
        os.environ.update(RANK=str(rank), WORLD_SIZE="2", SEQSYNC_JOB=name)
        dist.init_process_group(
            "gloo", f"file://{self.service.folder}/{name}", rank=rank, world_size=2
        )
        (self.run_late if number else self.run_healthy)(rank)

    def run_late(self, rank):
        self.pids[rank] = os.getpid()
        plain = run(self.late_loop, "DDP")
        assert self.has_daemons.wait(DEADLINE)
        os.environ["SEQSYNC_SOCKET"] = self.service.socket(rank)
        set_variable(2)
        assert_same(run(self.late_loop, "DDP"), plain, usual, "DDP", 2)
        meet()
        self.has_ended.set()

    def late_loop(self, job):
        model = job.wrap()
        for step in range(7):
            x = job.batch()
            if step == 4 and self.place == "inside":
                model.module.blocks[1].register_forward_pre_hook(self.be_late)
            elif step == 4 and self.place != "between":
                self.be_late()
            loss = error(model(x), x)
            if step == 4 and self.place == "between":
                self.be_late()
            job.backward(loss, model)
            job.step(model)

    def be_late(self, *_):
        if dist.get_rank() == 1 and os.environ.get("SEQSYNC_SPLIT") and not self.is_late.is_set():
            self.is_late.set()
            library = ctypes.PyDLL if self.place == "with the GIL" else ctypes.CDLL
            assert library(None).read(self.reader.fileno(), ctypes.create_string_buffer(1), 1) == 1

    def run_healthy(self, rank):
        set_variable(2)
        job = Job("DDP")
        model = job.wrap()
        with self.service, ThreadPoolExecutor(1) as pool:
            self.has_daemons.set()
            operator = pool.submit(self.operate if rank == 0 else lambda: None)
            is_done = torch.zeros(1)
            while not is_done:
                job.backward(error(model(job.batch()), 1), model)
                job.step(model)
                self.steps += 1
                self.has_ended.wait(0.3)
                dist.broadcast(is_done.fill_(operator.done()), 0)
            operator.result()

    def await_steps(self):
        goal = self.steps + 3
        until(lambda: self.steps >= goal, "steps of the healthy run")

    def await_text(self, verb, text):
        until(lambda: text in seqctl(self.service, self.node, "--json", verb), text)

    def operate(self):
        daemon = self.service.daemons[self.node]
        assert self.is_late.wait(DEADLINE)
        self.await_steps()
        with contextlib.ExitStack() as lateness:
            lateness.callback(os.write, self.writer.fileno(), b"!")
            for pid in {"stopped": self.pids[1:], "suspended": self.pids[:]}.get(self.place, ()):
                os.kill(pid, signal.SIGSTOP)
                lateness.callback(os.kill, pid, signal.SIGCONT)
            daemon.terminate()
            if self.ending != "limit":
                self.await_text("status", "job late.run to pause")
                self.await_steps()
                self.await_text(*self.cause)
                assert "failed" not in seqctl(self.service, self.node, "jobs")
            if self.ending == "signal":
                daemon.terminate()
            elif self.ending == "pause":
                lateness.close()
            daemon.wait(DEADLINE)
            self.service.start(self.node)
            self.await_steps()
        assert self.has_ended.wait(DEADLINE)


@prerelease
@pytest.mark.parametrize(
    ("place", "node", "ending", "cause"),
    [
        ("before", 0, "signal", ("status", "it waits for rank 1")),
        ("before", 1, "limit", None),
        ("inside", 1, "pause", ("status", "DRAINING")),
        ("between", 0, "pause", ("status", "DRAINING")),
        ("with the GIL", 1, "pause", ("jobs", "(silent: frozen")),
        ("stopped", 0, "pause", ("jobs", "(stopped by a signal")),
        ("suspended", 1, "signal", ("jobs", "which are stopped")),
    ],
)
def test_a_late_run_holds_up_no_other(ranks, tmp_path, place, node, ending, cause):
    ranks(TwoRuns(tmp_path, place, node, ending, cause).main, workers=4)


@prerelease
@pytest.mark.parametrize(("node", "is_named"), [(0, True), (1, True), (0, False)])
def test_a_run_starts_while_a_daemon_is_away(launch, tmp_path, node, is_named):
    """Rank 0 is on the node that does not coordinate, unless it finds its socket by default."""

    def start_when_missed(service, lines):
        if dist.get_rank() == 0:
            line = until(lambda: [x for x in lines if "for a daemon" in x], "the message")[0]
            service.start(node)
            assert ("n0" if is_named and node == 0 else service.socket(node)) in line

    def main():
        plain = run(usual, "DDP")
        lines = set_variable(2)
        with Service(tmp_path) as service, ThreadPoolExecutor(1) as pool:
            if is_named:
                os.environ["SEQSYNC_SOCKET"] = service.socket(1 - dist.get_rank())
            else:
                defaults = _session._defaults()
                defaults.socket_path = os.environ.pop("SEQSYNC_SOCKET").encode()
                _session._defaults = lambda: defaults
            if dist.get_rank() == 0:
                until(lambda: " 2 up " in seqctl(service, 1, "status"), "the daemons to meet")
                service.stop(node)
            meet()
            starting = pool.submit(start_when_missed, service, lines)
            assert_same(run(usual, "DDP"), plain, usual, "DDP", 2)
            assert _run_job._run.session.is_on_shared_daemon
            starting.result()

    launch(main)


@prerelease
@pytest.mark.parametrize("node", [0, 1])
def test_a_paused_run_has_not_failed_and_can_be_cancelled(launch, tmp_path, node):
    def main():
        set_variable(2)
        with Service(tmp_path) as service:
            job = Job("DDP")
            model = job.wrap()
            job.train(model, lambda x, _: error(model(x), x))
            until(lambda: "test.model" not in seqctl(service, job.rank, "jobs"), "a report")
            session = _run_job._run.session
            may_open = threading.Event()
            if job.rank == 1:
                reconnect = session.reconnect
                session.reconnect = lambda: may_open.wait(DEADLINE) and reconnect()
            meet()
            if job.rank == 0:
                service.stop(node)
                until(lambda: "paused" in seqctl(service, 1 - node, "jobs"), "the pause")
                assert "failed" not in seqctl(service, 1 - node, "jobs")
                service.start(node)
                until(lambda: "forming" in seqctl(service, 0, "jobs"), "the new job")
                seqctl(service, 0, "cancel", "test.run")
                until(lambda: not _run_job._run._thread.is_alive(), "the end of the attempts")
                with pytest.raises(seqsync.Error):
                    model(job.batch())
            meet()
            may_open.set()

    launch(main)


def test_a_mistyped_socket_fails(ranks, tmp_path):
    def main():
        _run_job._DOUBTFUL_SECONDS = 0.1
        _run_job._SERVICE_SECONDS = 10 * DEADLINE
        for path in tmp_path / "no" / "seqsync.sock", tmp_path / "seqsnyc.sock":
            os.environ["SEQSYNC_SOCKET"] = str(path)
            with pytest.raises(seqsync.Error, match=f"UNREACHABLE.*{path}"):
                _run_job.start("Net")

    ranks(main, workers=1)


def fill_quota(room):
    """Returns a session that leaves little more than `room` bytes of this node's quota."""
    session = _session.Session(f"filler{dist.get_rank()}", cp_size=1)
    spared = ctypes.c_void_p()
    session.call("buffer_create", session, room, ctypes.byref(spared))
    for power in range(26, 15, -1):
        with contextlib.suppress(seqsync.Error):
            session.call("buffer_create", session, 1 << power, ctypes.byref(ctypes.c_void_p()))
    _c.function("buffer_free")(spared)
    return session


@prerelease
def test_the_job_is_opened_again_after_a_full_quota(launch, tmp_path):
    def shown(service):
        jobs = json.loads(seqctl(service, dist.get_rank(), "--json", "jobs"))["jobs"]
        return [(x["state"], x["step"]) for x in jobs if x["name"] == "test.run"]

    def main():
        with Service(tmp_path, "--set", "arena.limit=96M") as service:
            lines, _ = compare_sums([usual])
            job = Job("DDP")
            model = job.wrap()

            def step():
                job.backward(error(model(job.batch()), 1), model)
                job.step(model)

            step()
            until(lambda: "test.model" not in seqctl(service, job.rank, "jobs"), "a report")
            session = _run_job._run.session
            reconnect = session.reconnect
            may_open = threading.Event()
            with mock.patch.object(session, "reconnect", lambda: may_open.wait() and reconnect()):
                # The rank gets its buffer, but the daemon no memory for the other node's chunks.
                total = daemon_sum.SumInPlace(Product(torch.float32).weight, None)
                buffer_bytes = daemon_sum.Slots().with_room_for(total).size
                with contextlib.closing(fill_quota(buffer_bytes + (128 << 10))):
                    assert summed_share(torch.float32) < 1
                until(lambda: not _run_job.usable_job(2), "the failure")
                step()
                assert shown(service) == []
                meet()
                may_open.set()
                until(lambda: _run_job.usable_job(2), "the new job")
            ((_, before),) = until(lambda: [x for x in shown(service) if x[1]], "a report")
            step()
            until(lambda: shown(service) == [("running", before + 1)], "the next report")
            meet()
            if job.rank == 0:
                service.restart(1)
            meet()
            step()
            assert gate._restarts == 1
            return "\n".join(lines)

    log = launch(main)[0]
    assert log.count("opens its own job again (NO_CAPACITY") == 1
    assert "has Gloo sum the gradients while" in log
