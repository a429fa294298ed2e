"""What clusters do to daemons: outages, restarts, a full or restored etcd, and floods."""

import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import time
from pathlib import Path

import pytest
from support.processes import DEADLINE, SEQCTL, Place, finish, ip, line, network, until

from seqsync._library import NATIVE

pytestmark = [pytest.mark.slow, pytest.mark.prerelease]

TOP = Path(__file__).parents[3]
SEQSYNCD = NATIVE / "bin" / "seqsyncd"
NODES = "abc"
# Reports each generation, and makes collectives until a rank has input.
WORKER = """
    import select
    session = Session("a", min_ranks=int(os.environ["MIN_RANKS"]))
    while True:
        try:
            if int(os.environ["MIN_RANKS"]):
                session.register(())
            say("ranks", total(session))
            while not total(session, len(select.select([0], [], [], 0.02)[0])):
                large_total(session)
            break
        except seqsync.Error:
            if not session.lost:
                raise
            session.reopen()
"""


class Cluster:
    """Daemons with keys on hosts of their own, and optionally etcd on the first host."""

    def __init__(self, place, switch, hosts):
        self.place, self.switch, self.hosts = place, switch, dict(zip(NODES, hosts, strict=True))
        self.daemons, self.options, self.etcd = {}, [], None

    def run(self, node, *command):
        words = [*self.hosts[node], *map(str, command)]
        return subprocess.run(
            words, capture_output=True, text=True, cwd=self.place.folder, timeout=DEADLINE
        )

    def ctl(self, node, *words):
        done = self.run(node, SEQCTL, "--admin", self.place.folder / node / "admin.sock", *words)
        return done.stdout + done.stderr

    def log(self, node):
        return (self.place.folder / f"{node}.log").read_text()

    def address(self, node):  # Daemons that use an etcd on loopback share its host.
        n = NODES.index(node)
        return f"127.0.0.1:{7400 + 10 * n}" if self.etcd else f"10.77.0.{n + 1}"

    def install(self, nodes):
        members = [f"{node}={self.address(node)}" for node in nodes]
        assert not self.run(
            "a", SEQSYNCD, "--init-cluster", "nodes", *members, *self.options
        ).stderr
        for node in nodes:
            options = "-c", f"{node}/conf", "--user", "root", "--install-node", f"nodes/{node}.node"
            assert self.run(node, SEQSYNCD, *options).returncode == 0

    def spawn(self, node, **variables):
        folder = self.place.folder / node
        self.daemons[node] = self.place.start(
            *[*self.hosts[node], "sh", "-c", f'exec "$@" 2>>{node}.log', "-"],
            *[SEQSYNCD, "-c", folder / "conf", "--exit-with-fd", 0],
            SEQSYNC_NODE_RUNTIME_DIR=folder,
            SEQSYNC_NODE_STATE_DIR=folder,
            **variables,
        )

    def start(self, nodes):
        self.install(nodes)
        for node in nodes:
            self.spawn(node)
        for node in nodes:
            self.expect(node, "health  OK")

    def restart(self, node):
        finish(self.daemons[node])
        self.spawn(node)

    def expect(self, node, text, question="status"):
        until(lambda: text in self.ctl(node, question), f"{text!r} on {node}")

    def job(self, nodes, min_ranks):
        script, variables = self.place.script(WORKER), {"WORLD_SIZE": len(nodes)}
        variables |= {"SEQSYNC_JOB": "job", "MIN_RANKS": min_ranks}
        workers = [
            self.place.start(
                *[sys.executable, script],
                SEQSYNC_SOCKET=self.place.folder / node / "seqsync.sock",
                RANK=rank,
                **variables,
            )
            for rank, node in enumerate(nodes)
        ]
        assert {line(worker) for worker in workers} == {f"ranks {len(nodes)}"}
        return workers

    def start_etcd(self, *options):
        fetch = [TOP / "deploy" / "fetch-programs", "etcd-server"]
        program = Path(subprocess.check_output(fetch, text=True).strip(), "etcd")
        self.hosts = dict.fromkeys(NODES, self.hosts["a"])
        self.options = ["--set", "cluster.etcd=http://127.0.0.1:2379"]
        fast = "--heartbeat-interval=10", "--election-timeout=100", "--log-level=error"
        self.etcd = self.place.start(
            *self.hosts["a"], program, "--data-dir=etcd", "--logger=zap", *fast, *options
        )
        until(lambda: "header" in self.ask_etcd("kv/range", {"key": "AA=="}), "etcd")

    def stop_etcd(self):
        self.etcd.kill()
        self.etcd.wait()

    def ask_etcd(self, path, request):
        url = f"http://127.0.0.1:2379/v3/{path}"
        return self.run("a", "curl", "-s", "--noproxy", "*", "-d", json.dumps(request), url).stdout


@pytest.fixture
def cluster():
    place = Place()
    with network(3) as (switch, hosts):
        try:
            yield Cluster(place, switch, hosts)
        finally:
            for process in place.started:
                process.kill()
                process.wait()
            place.close()


def end(workers):
    workers[0].stdin.write(b"end\n")
    assert [worker.wait(DEADLINE) for worker in workers] == [0] * len(workers)


def test_a_job_that_is_not_elastic_outlasts_an_outage_but_not_a_death(cluster):
    cluster.start("ab")
    workers = cluster.job("ab", min_ranks=0)
    ip(cluster.switch, "link set port2 nomaster\n")
    began = time.monotonic()
    cluster.expect("a", "PEER_DOWN b is down")
    cluster.expect("b", "PEER_DOWN a is down")
    until(lambda: time.monotonic() > began + int(os.environ.get("OUTAGE_SECONDS", 0)), "its end")
    ip(cluster.switch, "link set port2 master hub\n")
    end(workers)

    workers = cluster.job("ab", min_ranks=0)
    cluster.daemons["b"].send_signal(signal.SIGSTOP)
    cluster.expect("a", "PEER_DOWN b is down")
    assert workers[0].poll() is None
    cluster.daemons["b"].kill()
    assert "nobody listens" in finish(workers[0], 1)[1]


def test_a_rolling_restart_is_no_failure(cluster):
    cluster.start("ab")
    workers = cluster.job("ab", min_ranks=2)
    for node in "ab" * 12:  # The workers commit no step.
        cluster.restart(node)
        assert [line(worker) for worker in workers] == ["ranks 2"] * 2
    end(workers)


def test_a_restarted_coordinator_refuses_the_worker_of_a_finished_job(cluster):
    cluster.start("ab")
    first, late = cluster.job("ab", min_ranks=1)
    for process in late, cluster.daemons["b"]:
        process.send_signal(signal.SIGSTOP)
    assert line(first) == "ranks 1"
    end([first])
    cluster.restart("a")
    for process in late, cluster.daemons["b"]:
        process.send_signal(signal.SIGCONT)
    assert "has ended while this worker was away" in finish(late, 1)[1]

    workers = cluster.job("ab", min_ranks=2)  # A new run of that name is not finished.
    cluster.restart("a")
    assert [line(worker) for worker in workers] == ["ranks 2"] * 2
    end(workers)


def test_the_list_of_finished_jobs_is_bounded(cluster):
    folder = cluster.place.folder / "a" / "finished"
    folder.mkdir(parents=True)
    for number in range(400):
        (folder / f"7.old{number}").touch()
        os.utime(folder / f"7.old{number}", (number, number))
    cluster.start("a")
    end(cluster.job("a", min_ranks=1))
    until((folder / f"{os.getuid()}.job.a").exists, "the note")
    assert len(os.listdir(folder)) == 400 and not (folder / "7.old0").exists()


def test_a_full_etcd_is_reported_in_its_own_words(cluster):
    cluster.start_etcd()
    cluster.start("ab")
    member = json.loads(cluster.ask_etcd("maintenance/status", {}))["header"]["member_id"]
    alarm = {"memberID": member, "alarm": "NOSPACE"}
    cluster.ask_etcd("maintenance/alarm", alarm | {"action": "ACTIVATE"})
    for node in "ab":
        for question in "status", "doctor", "metrics":
            cluster.expect(node, "database space exceeded", question)
        assert "seqsync_health 1" in cluster.ctl(node, "metrics")
        assert "database space exceeded" in cluster.log(node)
    admin = cluster.place.folder / "a" / "admin.sock"
    probes = [cluster.run("a", SEQCTL, "-a", admin, "status", *x) for x in ([], ["--local"])]
    assert [probe.returncode for probe in probes] == [1, 0]
    cluster.ask_etcd("maintenance/alarm", alarm | {"action": "DEACTIVATE"})
    cluster.expect("b", "health  OK")


@pytest.mark.parametrize("kind", ["backup", "backup of another coordinator", "deleted keys"])
def test_a_job_survives_a_restore_of_etcd(cluster, kind):
    cluster.start_etcd()
    cluster.start("abc")
    until(lambda: any("holds the coordinator" in cluster.log(n) for n in NODES), "a lease")
    cluster.etcd.send_signal(signal.SIGSTOP)
    cluster.run("a", "cp", "-r", "etcd", "backup")
    cluster.etcd.send_signal(signal.SIGCONT)
    if kind == "backup of another coordinator":
        old = json.loads(cluster.ctl("a", "status", "--json"))["conductor"]
        finish(cluster.daemons[old])
        until(lambda: sum("holds the coordinator" in cluster.log(n) for n in NODES) > 1, "another")
        cluster.spawn(old)
        cluster.expect(old, "health  OK")
    workers = cluster.job("abc", min_ranks=2)
    if kind == "deleted keys":
        assert "deleted" in cluster.ask_etcd("kv/deleterange", {"key": "AA==", "range_end": "AA=="})
    else:
        cluster.stop_etcd()
        cluster.run("a", "sh", "-c", "rm -r etcd && mv backup etcd")
        cluster.start_etcd()
    jobs = {"key": "L3NlcXN5bmMvam9icw==", "range_end": "L3NlcXN5bmMvaw=="}  # /seqsync/jobs to /k
    until(lambda: "kvs" in cluster.ask_etcd("kv/range", jobs), "the job's record")
    assert not select.select([worker.stdout for worker in workers], [], [], 0)[0]
    workers.pop().kill()
    assert [line(worker) for worker in workers] == ["ranks 2"] * 2
    end(workers)
    until(lambda: "kvs" not in cluster.ask_etcd("kv/range", jobs), "the record's deletion")


def test_a_node_to_be_added_seeds_nothing_and_says_why_it_waits(cluster):
    cluster.start_etcd()
    cluster.install("ab")
    cluster.install("c")
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(cluster.place.folder / "notify"))
        systemd.settimeout(DEADLINE)
        cluster.spawn("c", NOTIFY_SOCKET=cluster.place.folder / "notify")
        assert systemd.recv(1000).startswith(b"STATUS=waiting to start: etcd has no member list")
        while systemd.recv(1000) != b"READY=1":
            pass
    assert "seed = no" in cluster.ctl("c", "doctor")
    cluster.start("ab")  # writes their files again, beside that of c
    cluster.expect("c", "c is not in the member list", "doctor")
    key = cluster.run("a", SEQSYNCD, "--pubkey", "nodes/c.node").stdout.strip()
    cluster.ctl("a", "cluster", "add", f"c={cluster.address('c')}", f"--key={key}")
    cluster.expect("c", "health  OK")
    assert not list(cluster.place.folder.glob("c/*.waiting"))


def test_doctor_says_when_a_certificate_expires(cluster):
    cluster.run("a", TOP / "tests" / "integration" / "etcd" / "make-certificates", ".")
    renew = "openssl req -x509 -key ca.key -subj /CN=ca -days 400 -out ca.pem"
    cluster.run("a", *renew.split())
    files = "ca-file = ca.pem\ncert-file = node.pem\nkey-file = node.key\n"
    files = files.replace("= ", f"= {cluster.place.folder}/")
    (cluster.place.folder / "conf").write_text(f"[cluster]\netcd = https://127.0.0.1:1\n{files}")
    findings = json.loads(cluster.ctl("a", "doctor", "conf", "--json"))["findings"]
    soon, later = [finding for finding in findings if finding["check"] == "config"]
    assert soon["result"] == "warn" and "node.pem expires on 20" in soon["text"]
    assert later["result"] == "ok" and "ca.pem expires on 20" in later["text"]


# Prints how many of its connections to the control port and the data port stay open.
FLOOD = """
    import resource, select, socket
    resource.setrlimit(resource.RLIMIT_NOFILE, (resource.getrlimit(resource.RLIMIT_NOFILE)[1],) * 2)
    held, poll = {}, select.poll()
    for port in (7400, 7401) * 500:
        one = socket.create_connection(("10.77.0.1", port))
        held[one.fileno()] = one
        one.recv(1)
        poll.register(one, select.POLLRDHUP)
    while closed := poll.poll(300):
        for fd, _ in closed:
            poll.unregister(fd)
            del held[fd]
    say(len(held))
    sys.stdin.read()
"""


def test_strangers_hold_few_connections_and_displace_no_member(cluster):
    cluster.install("ab")
    cluster.spawn("a", SEQSYNC_TIMEOUTS_HANDSHAKE="60s")
    cluster.expect("a", "PEER_DOWN")
    flood = cluster.place.start(*cluster.hosts["c"], sys.executable, cluster.place.script(FLOOD))
    assert 0 < int(line(flood)) <= 48 * 1024 // 184  # KiB for strangers, and for each
    assert "too many connections have not proved their key" in cluster.log("a")
    cluster.spawn("b")
    end(cluster.job("ab", min_ranks=0))
    assert resource.prlimit(cluster.daemons["a"].pid, resource.RLIMIT_CORE) == (0, 0)
