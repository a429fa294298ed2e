"""Who is compared: how each is started in a place, and told to run.

A place is a list of hosts with a number of workers on each, or this machine as it is (hosts=None).
"""
import json
import os
import shlex
import subprocess
import sys
import time

from hosts import PORT
from processes import Failed

HERE = os.path.dirname(os.path.abspath(__file__))
ANSWER_SECONDS = 180


class Place:
    """Where a comparison takes place: @per_host workers on each of @hosts."""

    def __init__(self, processes, build, hosts, per_host):
        self.processes, self.build, self.hosts, self.per_host = processes, build, hosts, per_host
        self.host_count = hosts.count if hosts else 1
        self.ranks = per_host * self.host_count

    def host_of(self, rank, per_host=None):
        return rank // (per_host or self.per_host)

    def netns(self, rank):
        return self.hosts.names[self.host_of(rank)] if self.hosts else None

    def program(self, name):
        return os.path.join(self.build, name)


class Contender:
    """Processes that make the same thing happen together, when told so."""

    def __init__(self, name, processes, started, ranks):
        self.name, self.processes, self.started, self.ranks = name, processes, started, ranks

    def ask(self, line):
        """The answers of all ranks, which work at it at the same time."""
        try:
            for rank in self.ranks:
                rank.send(line)
            return [rank.answer(ANSWER_SECONDS) for rank in self.ranks]
        except (Failed, OSError) as error:
            raise Failed(f"{self.name}: {error}") from error

    def run(self, operations):
        """What each figure came to for the slowest rank, for one operation."""
        answers = self.ask(f"run {operations}")
        return [max(figures) / operations for figures in zip(*answers)]

    def stop(self):
        for rank in self.ranks:
            rank.connection.close()  # this ends them
        deadline = time.monotonic() + 5
        for process in self.started:
            try:
                process.wait(max(0.1, deadline - time.monotonic()))
            except subprocess.TimeoutExpired:
                pass
        self.processes.end(self.started)


def start(name, place, started, count):
    return Contender(name, place.processes, started, place.processes.greet(name, count, started))


def limit(place):
    """What memory allows: one process, as many buffers as the others have workers."""
    argv = [place.program("tests/bench/limit_worker"), place.processes.path, str(place.ranks)]
    return start("limit", place, [place.processes.start("limit", argv)], 1)


def tcp(place, name, port, send_buffer):
    """What TCP allows between hosts with one rank each: the bytes of an all-reduce, and no sum."""
    started = []
    for rank in range(place.ranks):
        argv = [place.program("tests/bench/tcp_worker"), place.processes.path, name, rank, place.ranks,
                place.hosts.address((rank + 1) % place.ranks), port, send_buffer]
        started.append(place.processes.start(f"{name}-{rank}", list(map(str, argv)),
                                             netns=place.netns(rank)))
    return start(name, place, started, place.ranks)


def gloo(place):
    store = os.path.join(place.processes.folder, f"gloo-{time.monotonic_ns()}")
    argv = [sys.executable, "-B", os.path.join(HERE, "gloo_worker.py"), place.processes.path, store]
    argv += [place.netns(rank) or "-" for rank in range(place.ranks)]
    environment = {"GLOO_SOCKET_IFNAME": "eth0" if place.hosts else "lo"}
    return start("gloo", place, [place.processes.start("gloo", argv, environment)], place.ranks)


def write_agent(place):
    """What mpirun calls in place of ssh: AGENT ADDRESS COMMAND ..."""
    folder = place.processes.folder
    path = os.path.join(folder, "rsh")
    lines = ["#!/bin/sh", "address=$1", "shift", 'case "$address" in']
    for i, name in enumerate(place.hosts.names):
        lines.append(f"{place.hosts.address(i)}) netns={shlex.quote(name)} ;;")
    # All hosts are this machine, and daemons that shared a directory would meet in it.
    lines += ["*) exit 1 ;;", "esac", f'export TMPDIR={shlex.quote(folder)}/"$address"']
    # The command is a line for a shell, as it would be for ssh.
    lines += ['mkdir -p "$TMPDIR"', 'exec ip netns exec "$netns" sh -c "$*"']
    with open(path, "w") as file:
        file.write("\n".join(lines) + "\n")
    os.chmod(path, 0o755)
    return path


def openmpi(place):
    argv = ["mpirun", "--allow-run-as-root", "-n", str(place.ranks)]
    if place.ranks > os.cpu_count():
        argv.append("--oversubscribe")
    if place.hosts:
        slots = ",".join(f"{place.hosts.address(i)}:{place.per_host}" for i in range(place.host_count))
        argv += ["--host", slots, "--leave-session-attached"]
        for key, value in (
            ("plm_rsh_agent", write_agent(place)),
            ("oob_tcp_if_include", "eth0"),
            ("btl_tcp_if_include", "eth0"),
            ("btl", "tcp,vader,self"),
            # Each host would bind its ranks to the first processors, which are the same ones.
            ("hwloc_base_binding_policy", "none"),
            ("mpi_yield_when_idle", "1"),
            # Started by one another, daemons at times do not find the way to each other in time.
            ("plm_rsh_no_tree_spawn", "1"),
            ("routed", "direct"),
        ):
            argv += ["--mca", key, value]
    argv += [place.program("tests/bench/mpi_worker"), place.processes.path]
    environment = {"TMPDIR": place.processes.folder}
    process = place.processes.start("openmpi", argv, environment, place.netns(0))
    return start("openmpi", place, [process], place.ranks)


class Daemons:
    """
    A seqsyncd on each host, all of them up. Those of another @label are a cluster of their own, and
    need other ports.
    """

    def __init__(self, place, program="daemon/seqsyncd", label="node", port=PORT):
        self.place, self.program, self.label, self.port = place, program, label, port
        self.folder = place.processes.folder
        self.started = []
        for host in range(place.host_count):
            self.start(host)
        deadline = time.monotonic() + 30
        while not all(self.is_whole(host) for host in range(place.host_count)):
            gone = [p for p in self.started if p.poll() is not None]
            if gone or time.monotonic() > deadline:
                name = (gone or self.started)[0].name
                raise Failed(f"seqsync: {name} is not up: {place.processes.log_end(name)}")
            time.sleep(0.05)

    def name(self, host):
        return f"{self.label}-{host}"

    def socket(self, host):
        return os.path.join(self.folder, self.name(host) + ".sock")

    def start(self, host):
        place, name = self.place, self.name(host)
        lines = [
            "[node]",
            f"name = {name}",
            f"runtime-dir = {self.folder}",
            f"state-dir = {self.folder}",
            f"worker-socket = {self.socket(host)}",
            f"admin-endpoint = ipc://{self.folder}/{name}.admin",
        ]
        if place.host_count > 1:
            lines.append("[peers]")
            for i in range(place.host_count):
                lines.append(f"member = {self.name(i)} {place.hosts.endpoint(i, self.port)}")
            lines += ["[security]", "allow-plaintext = yes"]
        # Hosts share this machine's processors with everything that is compared.
        lines += ["[timeouts]", "peer-silence = 20s"]
        path = os.path.join(self.folder, name + ".conf")
        with open(path, "w") as file:
            file.write("\n".join(lines) + "\n")
        netns = place.hosts.names[host] if place.hosts else None
        argv = [place.program(self.program), "--config", path]
        self.started.append(place.processes.start(name, argv, netns=netns))

    def ask(self, host, *words):
        """What seqctl says of a host."""
        argv = [self.place.program("client/ctl/seqctl"), "--admin",
                f"ipc://{self.folder}/{self.name(host)}.admin", *words, "--json"]
        done = subprocess.run(argv, capture_output=True, text=True, check=False)
        try:
            return json.loads(done.stdout)
        except ValueError as error:
            raise Failed(f"seqsync: seqctl {' '.join(words)}: {done.stderr.strip()}") from error

    def is_whole(self, host):
        try:
            return self.ask(host, "status").get("nodes_up") == self.place.host_count
        except Failed:
            return False  # it does not answer yet

    def stop(self):
        self.place.processes.end(self.started)

    def workers(self, name, program, per_host=None, arguments=()):
        """A contender whose processes are workers of a job, @per_host on each host."""
        place = self.place
        each = per_host or place.per_host
        count = each * place.host_count
        started = []
        for rank in range(count):
            environment = {
                "RANK": str(rank),
                "WORLD_SIZE": str(count),
                "SEQSYNC_SOCKET": self.socket(place.host_of(rank, each)),
            }
            argv = [place.program("tests/bench/" + program), place.processes.path, name, *arguments]
            started.append(place.processes.start(f"{name}-{rank}", argv, environment))
        return start(name, place, started, count)
