"""Who is compared: how each is started in a place, and told to run.

A place is a list of hosts with a number of workers on each, or this machine as it is (hosts=None).
"""
import itertools
import json
import os
import shlex
import subprocess
import sys
import time

from hosts import PORT
from processes import Failed, cpu_seconds

HERE = os.path.dirname(os.path.abspath(__file__))
ANSWER_SECONDS = 180
OPENSSL_VERSION = """import ctypes, sys
version = ctypes.CDLL(sys.argv[1]).OpenSSL_version
version.restype = ctypes.c_char_p
print(*version(0).decode().split()[:2])"""


def output(*argv):
    """What a program prints."""
    try:
        done = subprocess.run(argv, capture_output=True, text=True, check=False, timeout=ANSWER_SECONDS)
    except (OSError, subprocess.TimeoutExpired) as error:
        raise Failed(str(error)) from error
    if done.returncode != 0:
        raise Failed(f"{argv[0]}: {' '.join(done.stderr.split())[-300:]}")
    return done.stdout.strip()


def torch_version(python):
    return "PyTorch " + output(python, "-c", "import importlib.metadata as m; print(m.version('torch'))")


def loaded_openssl(pid, library):
    """The path and version of the @library, libcrypto or libssl, that a process has mapped."""
    with open(f"/proc/{pid}/maps") as file:
        paths = {text.split(maxsplit=5)[-1].strip() for text in file if f"/{library}.so" in text}
    if len(paths) != 1:
        raise Failed(f"expected one {library} in process {pid}, found {sorted(paths)}")
    path, = paths
    return path, output(sys.executable, "-c", OPENSSL_VERSION, path)


class Place:
    """Where a comparison takes place: @per_host workers on each of @hosts."""

    def __init__(self, processes, build, hosts, per_host):
        self.processes, self.build, self.hosts, self.per_host = processes, build, hosts, per_host
        self.host_count = hosts.count if hosts else 1
        self.ranks = per_host * self.host_count
        self.ports = itertools.count(PORT, 100)  # each begins a range that nobody here uses yet

    def host_of(self, rank, per_host=None):
        return rank // (per_host or self.per_host)

    def netns(self, rank):
        return self.hosts.names[self.host_of(rank)] if self.hosts else None

    def program(self, name):
        return os.path.join(self.build, name)


class Contender:
    """Processes that make the same thing happen together, when told so."""

    def __init__(self, name, place, started, ranks):
        self.name, self.processes, self.started, self.ranks = name, place.processes, started, ranks
        self.hosts = place.hosts
        self.daemons = []  # their processor time counts as this contender's
        self.library = None  # the version of what encrypts its traffic

    def cpu_seconds(self):
        try:
            return sum(cpu_seconds(process.pid) for process in self.ranks + self.daemons)
        except OSError as error:
            raise Failed(f"{self.name}: {error}") from error

    def ask(self, line):
        """The answers of all ranks, which work at it at the same time."""
        try:
            for rank in self.ranks:
                rank.send(line)
            return [rank.answer(ANSWER_SECONDS) for rank in self.ranks]
        except (Failed, OSError) as error:
            raise Failed(f"{self.name}: {error}") from error

    def prepare(self, size):
        """The ranks check one result. If they are meant to encrypt, the link's traffic is checked too."""
        if not self.library:
            self.ask(f"prepare {size}")
            return
        traffic = self.hosts.capture(lambda: self.ask(f"prepare {size}"))
        if not traffic:
            raise Failed(f"{self.name}: no data was seen on the link")
        # Half of the bytes of our f32 values are zero, and 1 in 256 of ciphertext.
        if traffic.count(0) > 0.1 * len(traffic):
            raise Failed(f"{self.name}: {self.library} sends the data unencrypted")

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
    return Contender(name, place, started, place.processes.greet(name, count, started))


def limit(place):
    """What memory allows: one process, as many buffers as the others have workers."""
    argv = [place.program("tests/bench/limit_worker"), place.processes.path, str(place.ranks)]
    return start("limit", place, [place.processes.start("limit", argv)], 1)


def tcp(place, name, send_buffer):
    """What TCP allows between hosts with one rank each: the bytes of an all-reduce, and no sum."""
    started, port = [], next(place.ports)
    for rank in range(place.ranks):
        argv = [place.program("tests/bench/tcp_worker"), place.processes.path, name, rank, place.ranks,
                place.hosts.address((rank + 1) % place.ranks), port, send_buffer]
        started.append(place.processes.start(f"{name}-{rank}", list(map(str, argv)),
                                             netns=place.netns(rank)))
    return start(name, place, started, place.ranks)


def torch_ranks(place, python, name, environment, daemons=None):
    """Ranks that call torch.distributed: over Gloo, or over the seqsync backend with @daemons."""
    store = os.path.join(place.processes.folder, f"{name}-{time.monotonic_ns()}")
    argv = [python, "-B", os.path.join(HERE, "torch_worker.py"), place.processes.path, name, store]
    if daemons:
        argv += ["--build", place.build]
    for rank in range(place.ranks):
        argv += ["--rank", place.netns(rank) or "-", daemons.socket(place.host_of(rank)) if daemons else "-"]
    return start(name, place, [place.processes.start(name, argv, environment)], place.ranks)


def gloo(place, python, name="gloo", transport="TCP", **environment):
    environment.update(GLOO_SOCKET_IFNAME="eth0" if place.hosts else "lo", GLOO_DEVICE_TRANSPORT=transport)
    return torch_ranks(place, python, name, environment)


def gloo_tls(place, python):
    """Gloo's TLS transport, with one self-signed certificate for all ranks."""
    key, certificate = (os.path.join(place.processes.folder, name) for name in ("tls.key", "tls.pem"))
    output("openssl", "req", "-x509", "-newkey", "rsa:2048", "-nodes", "-days", "1", "-subj", "/CN=compare",
           "-keyout", key, "-out", certificate)
    environment = {}
    for name, path in (("PKEY", key), ("CERT", certificate), ("CA_FILE", certificate)):
        environment[f"GLOO_DEVICE_TRANSPORT_TCP_TLS_{name}"] = path
    version = torch_version(python)
    try:
        # The transport does not read while it writes. Two ranks deadlock unless the socket buffers
        # hold all that they send each other at once.
        with place.hosts.receive_buffers(16 << 20):
            contender = gloo(place, python, "gloo_tls", "TCP_TLS", **environment)
    except Failed as error:
        if "unsupported gloo device" in str(error):
            raise Failed(f"{version} was built without Gloo's TLS transport; see --tls-python") from error
        raise
    contender.library = f"{version} with {loaded_openssl(contender.ranks[0].pid, 'libssl')[1]}"
    return contender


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
    A cluster of its own: a seqsyncd on each host, all of them up. Several hosts use keys unless
    @keys is false. @libcrypto is a file that the daemons load in place of the system's.
    """

    def __init__(self, place, label="node", keys=True, program="daemon/seqsyncd", libcrypto=None):
        self.place, self.program, self.label, self.port = place, program, label, next(place.ports)
        self.folder, self.libcrypto = place.processes.folder, libcrypto
        self.started, self.public_keys, self.library = [], [], None
        if keys and place.host_count > 1:
            self.public_keys = [output(place.program(program), "--genkey", self.key_file(host))
                                for host in range(place.host_count)]
        for host in range(place.host_count):
            self.start(host)
        deadline = time.monotonic() + 30
        while not all(self.is_whole(host) for host in range(place.host_count)):
            gone = [p for p in self.started if p.poll() is not None]
            if gone or time.monotonic() > deadline:
                name = (gone or self.started)[0].name
                raise Failed(f"seqsync: {name} is not up: {place.processes.log_end(name)}")
            time.sleep(0.05)
        if self.public_keys:
            path, self.library = loaded_openssl(self.started[0].pid, "libcrypto")
            if libcrypto and not os.path.samefile(path, libcrypto):
                raise Failed(f"the daemon loaded {path} instead of {libcrypto}")

    def key_file(self, host):
        return os.path.join(self.folder, self.name(host) + ".key")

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
                member = [self.name(i), place.hosts.endpoint(i, self.port), *self.public_keys[i:i + 1]]
                lines.append(f"member = {' '.join(member)}")
            lines.append("[security]")
            lines.append(f"secret-key-file = {self.key_file(host)}" if self.public_keys
                         else "allow-plaintext = yes")
        # Hosts share this machine's processors with everything that is compared.
        lines += ["[timeouts]", "peer-silence = 20s"]
        path = os.path.join(self.folder, name + ".conf")
        with open(path, "w") as file:
            file.write("\n".join(lines) + "\n")
        netns = place.hosts.names[host] if place.hosts else None
        argv = [place.program(self.program), "--config", path]
        if self.libcrypto:
            # A search path would replace the daemon's other libraries too.
            argv = ["env", f"LD_PRELOAD={self.libcrypto}", *argv]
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
            started.append(place.processes.start(f"{name}-rank-{rank}", argv, environment))
        return self.serve(start(name, place, started, count))

    def torch(self, name, python):
        """A contender whose processes use the torch.distributed backend."""
        return self.serve(torch_ranks(self.place, python, name, {}, self))

    def serve(self, contender):
        contender.daemons, contender.library = self.started, self.library
        return contender


def seqsync(place, name, **options):
    """Workers that reduce a bucket, on a cluster of their own with the @options of Daemons."""
    return Daemons(place, name, **options).workers(name, "reduce_worker")
