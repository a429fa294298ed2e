"""The hosts and processes of tests/fault/chaos.

The caller is process 1 of new PID, mount and network namespaces, so nothing outlives it. Its
network namespace routes between six others: three for daemons and workers, and three for etcd.
"""

import base64
import json
import os
import re
import signal
import ssl
import subprocess
import threading
import time
import urllib.request
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any, TextIO

from chaos_checks import Failure

TOP = Path(__file__).resolve().parents[2]
NODES = ("node-a", "node-b", "node-c")
ETCDS = ("etcd-a", "etcd-b", "etcd-c")
HOSTS = NODES + ETCDS
HANG_SECONDS = 60
STEP_TIMEOUT_SECONDS = 4  # above peer-silence, which should be what finds a silent node
FOLDER = Path("/run/chaos")
ENVIRONMENT = {
    "PATH": os.environ.get("PATH", os.defpath) + ":/usr/sbin:/sbin",
    "SEQSYNC_ADMIN": f"ipc://{FOLDER}/none",
    "SEQSYNC_SOCKET": f"{FOLDER}/none",
}


def address(host: str) -> str:
    return f"10.77.{HOSTS.index(host)}.2"


def etcd_url(member: str) -> str:
    return f"https://{address(member)}:2379"


def run(*command: str | Path, stdin: str = "", check: bool = True) -> str:
    try:
        done = subprocess.run(
            command,
            input=stdin,
            capture_output=True,
            text=True,
            env=ENVIRONMENT,
            cwd=FOLDER,
            timeout=HANG_SECONDS,
        )
    except subprocess.TimeoutExpired as error:
        raise Failure(f"hang: {error}") from None
    if check and done.returncode != 0:
        words = " ".join(map(str, command))
        raise Failure(f"{words} exited with {done.returncode}: {done.stdout}{done.stderr}")
    return done.stdout


def ip(commands: Iterable[str], *options: str) -> None:
    run("ip", *options, "-batch", "-", stdin="".join(f"{line}\n" for line in commands))


class Process:
    """A program on a host. A thread logs its output and passes each line to `on_line`."""

    def __init__(
        self,
        cluster: "Cluster",
        name: str,
        host: str,
        command: Sequence[str | Path],
        environment: dict[str, str] | None = None,
        on_line: Callable[[str], None] = lambda line: None,
    ) -> None:
        self.cluster, self.name, self.on_line = cluster, name, on_line
        self.may_exit = False
        self.popen = subprocess.Popen(
            ["nsenter", f"--net=/run/netns/{host}", *command],
            stdin=subprocess.DEVNULL,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            env=ENVIRONMENT | (environment or {}),
            cwd=FOLDER,
        )
        self.pid = self.popen.pid
        self.reader = threading.Thread(target=self.read, daemon=True)
        self.reader.start()

    def read(self) -> None:
        assert self.popen.stdout
        rest = b""
        with self.popen.stdout as output:
            while data := os.read(output.fileno(), 65536):
                *lines, rest = re.split(rb"[\r\n]|\033\[K", rest + data)
                with self.cluster.changed:
                    for line in filter(None, lines):
                        self.take(line.decode(errors="replace"))
                    self.cluster.changed.notify()
        status = self.popen.wait()
        with self.cluster.changed:
            self.cluster.log(self.name, f"exited with {status}")
            if not self.may_exit:
                self.cluster.failures.append(f"{self.name} exited with {status}")
            self.cluster.changed.notify()

    def take(self, line: str) -> None:
        self.cluster.log(self.name, line)
        try:
            self.on_line(line)
        except Failure as failure:
            self.cluster.failures.append(str(failure))

    def send(self, number: signal.Signals) -> None:
        self.cluster.log("chaos", f"{number.name} to {self.name}")
        self.may_exit |= number in (signal.SIGKILL, signal.SIGTERM)
        self.popen.send_signal(number)

    def join(self, *statuses: int) -> None:
        self.reader.join(HANG_SECONDS)
        if self.reader.is_alive():
            raise Failure(f"hang: {self.name} does not exit")
        if self.popen.returncode not in statuses:
            raise Failure(f"{self.name} exited with {self.popen.returncode}")


def kill(*processes: Process) -> None:
    for process in processes:
        process.send(signal.SIGKILL)
    for process in processes:
        process.join(-signal.SIGKILL)


class Cluster:
    def __init__(self, build: Path, etcd: Path, log: TextIO) -> None:
        self.seqsyncd = build / "daemon/seqsyncd"
        self.seqctl = build / "client/ctl/seqctl"
        self.trainer = build / "client/trainer/seqsync-trainer"
        self.etcd = etcd
        self.log_file = log
        self.began = time.monotonic()
        self.changed = threading.Condition()  # guards all that the readers of output change
        self.failures: list[str] = []
        self.processes: dict[str, Process] = {}  # by host
        self.with_etcd = False
        self.rules: list[str] = []
        self.make_hosts()
        self.keys = {node: run(self.seqsyncd, "--genkey", f"{node}.key").strip() for node in NODES}
        run(TOP / "tests/integration/etcd/make-certificates", FOLDER, *map(address, ETCDS))
        tls = ssl.create_default_context(cafile=FOLDER / "ca.pem")
        tls.load_cert_chain(FOLDER / "node.pem", FOLDER / "node.key")
        self.https = urllib.request.build_opener(
            urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=tls)
        )

    def log(self, name: str, text: str) -> None:
        with self.changed:
            print(f"{time.monotonic() - self.began:8.3f} {name}: {text}", file=self.log_file)

    def wait(self, what: str, condition: Callable[[], object]) -> None:
        """Waits for a condition on the output of processes."""
        with self.changed:
            met = self.changed.wait_for(lambda: self.failures or condition(), HANG_SECONDS)
        if self.failures:
            raise Failure(self.failures[0])
        if not met:
            raise Failure(f"hang: waited {HANG_SECONDS} s for {what}")

    def pause(self, seconds: float) -> None:
        with self.changed:
            if self.changed.wait_for(lambda: self.failures, seconds):
                raise Failure(self.failures[0])

    def settle(self, what: str, complaints: Callable[[], list[str]]) -> None:
        """Polls until there are no complaints."""
        deadline = time.monotonic() + HANG_SECONDS
        self.pause(0)
        while found := complaints():
            if time.monotonic() > deadline:
                raise Failure(f"{what}: {', '.join(found)}")
            self.pause(0.05)

    # The network

    def make_hosts(self) -> None:
        Path("/proc/sys/net/ipv4/ip_forward").write_text("1")
        ip(["link set lo up"])
        for number, host in enumerate(HOSTS):
            router = f"10.77.{number}.1"
            ip(
                [
                    f"netns add {host}",
                    f"link add {host} type veth peer name eth0 netns {host}",
                    f"address add {router}/24 dev {host}",
                    f"link set {host} up",
                ]
            )
            inside = [f"address add {address(host)}/24 dev eth0", "link set eth0 up"]
            ip([*inside, "link set lo up", f"route add default via {router}"], "-netns", host)

    def cut(self, side: Sequence[str], other: Sequence[str]) -> None:
        """The router silently drops all packets between the two sides."""
        self.log("chaos", f"cutting {' '.join(side)} from {' '.join(other)}")
        pairs = [pair for a in side for b in other for pair in ((a, b), (b, a))]
        self.rules = [f"from {address(a)} to {address(b)} blackhole" for a, b in pairs]
        ip(f"rule add {rule}" for rule in self.rules)

    def mend(self) -> None:
        self.log("chaos", "mending the network")
        ip(f"rule del {rule}" for rule in self.rules)

    def remove_hosts(self) -> None:
        """Checks that nothing is left. A host's link disappears with its namespace's last user."""
        self.settle("leaked processes", self.other_processes)
        self.settle("leaked shared memory", lambda: os.listdir("/dev/shm"))
        ip(f"netns delete {host}" for host in HOSTS)
        self.settle(
            "leaked network namespaces",
            lambda: [host for host in HOSTS if host in Path("/proc/net/dev").read_text()],
        )

    @staticmethod
    def other_processes() -> list[str]:
        return [name for name in os.listdir("/proc") if name.isdigit() and name != "1"]

    # etcd

    def start_etcd(self, member: str) -> None:
        peers = {name: f"https://{address(name)}:2380" for name in ETCDS}
        options = {
            "name": member,
            "data-dir": member,
            "logger": "zap",
            "log-level": "error",
            "listen-client-urls": etcd_url(member),
            "advertise-client-urls": etcd_url(member),
            "listen-peer-urls": peers[member],
            "initial-advertise-peer-urls": peers[member],
            "initial-cluster": ",".join(f"{name}={url}" for name, url in peers.items()),
        }
        for prefix in ("", "peer-"):
            options[f"{prefix}cert-file"] = "etcd.pem"
            options[f"{prefix}key-file"] = "etcd.key"
            options[f"{prefix}trusted-ca-file"] = "ca.pem"
            options[f"{prefix}client-cert-auth"] = "true"
        arguments = [f"--{key}={value}" for key, value in options.items()]
        self.processes[member] = Process(self, member, member, [self.etcd, *arguments])

    def ask_etcd(self, member: str, path: str, request: dict[str, Any]) -> Any:
        url = f"{etcd_url(member)}/v3/{path}"
        with self.https.open(url, json.dumps(request).encode(), timeout=2) as answer:
            return json.load(answer)

    def etcd_leader(self) -> str:
        """Waits until all members follow one leader."""
        statuses: dict[str, Any] = {}

        def complaints() -> list[str]:
            try:
                statuses.update({m: self.ask_etcd(m, "maintenance/status", {}) for m in ETCDS})
            except OSError as error:
                return [str(error)]
            leaders = {status.get("leader") for status in statuses.values()}
            return [] if len(leaders) == 1 and None not in leaders else [f"leaders {leaders}"]

        self.settle("etcd has no leader", complaints)
        return next(m for m, s in statuses.items() if s["leader"] == s["header"]["member_id"])

    def job_records(self) -> list[str]:
        everything = {"key": "AA==", "range_end": "AA==", "keys_only": True}
        try:
            items = self.ask_etcd(self.etcd_leader(), "kv/range", everything).get("kvs", [])
        except OSError as error:
            return [str(error)]
        keys = [base64.b64decode(item["key"]).decode() for item in items]
        return [key for key in keys if "/jobs/" in key]

    # Daemons

    def start_daemon(self, node: str) -> None:
        lines = ["[node]", f"name = {node}", f"runtime-dir = {FOLDER / node}"]
        lines += [f"state-dir = {FOLDER / node}", "[peers]"]
        lines += [f"member = {n} tcp://{address(n)}:7400 {self.keys[n]}" for n in NODES]
        lines += ["[security]", f"secret-key-file = {FOLDER / node}.key"]
        lines += ["[timeouts]", f"step = {STEP_TIMEOUT_SECONDS}s"]
        if self.with_etcd:
            lines += ["[cluster]", f"etcd = {' '.join(map(etcd_url, ETCDS))}"]
            lines += [f"ca-file = {FOLDER}/ca.pem", f"cert-file = {FOLDER}/node.pem"]
            lines += [f"key-file = {FOLDER}/node.key"]
        config = FOLDER / f"{node}.conf"
        config.write_text("\n".join(lines) + "\n")
        (FOLDER / node).mkdir(exist_ok=True)
        self.processes[node] = Process(self, node, node, [self.seqsyncd, "--config", config])

    def ctl(self, node: str, *arguments: str, check: bool = True) -> str:
        admin = f"ipc://{FOLDER / node}/admin.sock"
        enter = ["nsenter", f"--net=/run/netns/{node}"]
        return run(*enter, self.seqctl, "--admin", admin, *arguments, check=check)

    def followed_by(self, node: str) -> str:
        return str(json.loads(self.ctl(node, "status", "--json", check=False))["conductor"])

    def coordinator(self) -> str:
        """Waits until all daemons are healthy and name the same coordinator."""
        names: dict[str, str] = {}

        def complaints() -> list[str]:
            for node in NODES:
                status = json.loads(self.ctl(node, "status", "--json", check=False) or "{}")
                if "conductor" not in status or status["problems"]:
                    return [f"{node} reports {status.get('problems', 'nothing')}"]
                names[node] = status["conductor"]
            return [] if len(set(names.values())) == 1 else [f"the coordinators are {names}"]

        self.settle("the cluster does not recover", complaints)
        return names[NODES[0]]

    def start(self, with_etcd: bool) -> None:
        self.with_etcd = with_etcd
        if with_etcd:
            for member in ETCDS:
                self.start_etcd(member)
            self.etcd_leader()
        for node in NODES:
            self.start_daemon(node)
        self.coordinator()

    def stop(self) -> None:
        for node in NODES:
            self.processes[node].send(signal.SIGTERM)
        for node in NODES:
            self.processes.pop(node).join(0)
        kill(*self.processes.values())
        self.processes.clear()
