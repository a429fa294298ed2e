"""Hosts on one machine: network namespaces, each joined by a veth pair to a bridge in one more.

    host 0: 10.77.0.1 --veth--+
    host 1: 10.77.0.2 --veth--+-- bridge (namespace of its own)

Both ends of each pair are shaped by tc's tbf, so that a host sends and receives at the rate of its
link. Nothing of the real network is touched. Names carry our pid; what a killed run left behind is
removed by the next.
"""
import contextlib
import ctypes
import json
import os
import signal
import socket
import statistics
import subprocess
import time
from concurrent.futures import ThreadPoolExecutor

PREFIX = "seqsync-compare-"
NETWORK = "10.77.0.0/24"
PORT = 7410  # inside a network namespace of our own
IPERF_SECONDS = 3
CLONE_NEWNET, ETH_P_ALL, SO_RCVBUFFORCE = 0x40000000, 3, 33
# What Debian has. BBR, which some machines have in its place, slows each connection down for a fifth
# of a second every ten, whoever uses it: then rounds differ by a tenth.
CONGESTION_CONTROL = "cubic"
# As deploy/systemd/seqsync.sysctl has it on nodes: connections do not start anew after a pause.
SYSCTL = "net.ipv4.tcp_slow_start_after_idle=0"
# Where the machine's firewall looks into bridges, it would do so here, for nothing; a real switch does
# not take the hosts' processors. There is no such file where it does not.
BRIDGE_FIREWALL = "/proc/sys/net/bridge/bridge-nf-call-iptables"


class Refused(Exception):
    """There are no hosts to be had here; the text says why."""


def command(*words):
    """Runs a program and returns what it printed."""
    done = subprocess.run(words, capture_output=True, text=True, check=False)
    if done.returncode != 0:
        raise Refused(f"{' '.join(words)}: {done.stderr.strip() or done.stdout.strip()}")
    return done.stdout


def is_running(pid):
    try:
        os.kill(pid, 0)
    except ProcessLookupError:
        return False
    except PermissionError:
        pass
    return True


def remove(name):
    """Removes a namespace with all processes in it."""
    listed = subprocess.run(["ip", "netns", "pids", name], capture_output=True, text=True, check=False)
    for pid in listed.stdout.split():
        try:
            os.kill(int(pid), signal.SIGKILL)
        except ProcessLookupError:
            pass
    subprocess.run(["ip", "netns", "delete", name], capture_output=True, check=False)


def sweep():
    """Removes what comparisons left behind that were killed."""
    folder = "/run/netns"
    for name in os.listdir(folder) if os.path.isdir(folder) else []:
        pid = name[len(PREFIX):].split("-")[0]
        if name.startswith(PREFIX) and pid.isdigit() and not is_running(int(pid)):
            remove(name)


class Hosts:
    """@count hosts with links of @rate bits per second. Use it as a context manager."""

    def __init__(self, count, rate):
        self.count, self.rate = count, rate
        self.names = [f"{PREFIX}{os.getpid()}-{i}" for i in range(count)]
        self.bridge = f"{PREFIX}{os.getpid()}-switch"

    def __enter__(self):
        if os.getuid() != 0:
            raise Refused("network namespaces need root")
        try:
            self.build()
        except BaseException:
            self.__exit__()
            raise
        return self

    def __exit__(self, *unused):
        for name in self.names + [self.bridge]:
            remove(name)

    def build(self):
        command("ip", "netns", "add", self.bridge)
        command("ip", "netns", "exec", self.bridge, "sh", "-c",
                f"! test -e {BRIDGE_FIREWALL} || echo 0 > {BRIDGE_FIREWALL}")
        command("ip", "-n", self.bridge, "link", "add", "switch", "type", "bridge")
        command("ip", "-n", self.bridge, "link", "set", "switch", "up")
        for i, name in enumerate(self.names):
            command("ip", "netns", "add", name)
            command("ip", "-n", name, "link", "set", "lo", "up")
            command("ip", "netns", "exec", name, "sysctl", "-q", "-w", SYSCTL)
            # Made inside the host's namespace, so that no name meets one of the machine's.
            command(*f"ip -n {name} link add eth0 type veth peer name port{i} netns {self.bridge}".split())
            command("ip", "-n", name, "address", "add", self.address(i) + "/24", "dev", "eth0")
            command("ip", "-n", name, "link", "set", "eth0", "up")
            command(*f"ip -n {name} route change {NETWORK} dev eth0 src {self.address(i)} "
                    f"congctl {CONGESTION_CONTROL}".split())
            command(*f"ip -n {self.bridge} link set port{i} master switch up".split())
            self.shape(name, "eth0")
            self.shape(self.bridge, f"port{i}")

    def shape(self, netns, device):
        # A burst of 0.4 ms, but never less than one packet of 64 KiB, which TCP hands down whole.
        burst = max(128 * 1024, int(self.rate / 8 * 0.0004))
        command(*f"tc -n {netns} qdisc replace dev {device} root tbf rate {self.rate} burst {burst} latency 20ms".split())

    def set_rate(self, rate):
        """Changes the rate of all links. Open connections stay."""
        self.rate = rate
        for i, name in enumerate(self.names):
            self.shape(name, "eth0")
            self.shape(self.bridge, f"port{i}")

    def address(self, host):
        return f"10.77.0.{host + 1}"

    def endpoint(self, host, port=PORT):
        return f"tcp://{self.address(host)}:{port}"

    def sent_bytes(self):
        """What each host has sent over its link so far, headers included."""
        counts = []
        for name in self.names:
            text = command("ip", "-n", name, "-s", "-j", "link", "show", "dev", "eth0")
            counts.append(json.loads(text)[0]["stats64"]["tx"]["bytes"])
        return counts

    @contextlib.contextmanager
    def receive_buffers(self, size):
        """TCP sockets that are opened meanwhile keep receive buffers of @size bytes."""
        sysctls = [("ip", "netns", "exec", name, "sysctl") for name in self.names]
        before = command(*sysctls[0], "-n", "net.ipv4.tcp_rmem").strip()
        try:
            for sysctl in sysctls:
                command(*sysctl, "-w", f"net.ipv4.tcp_rmem=4096 {size} {size}")
            yield
        finally:
            for sysctl in sysctls:
                command(*sysctl, "-w", f"net.ipv4.tcp_rmem={before}")

    def capture(self, action):
        """The first few MiB of large packets that pass the first host's link during @action."""

        def open_socket():
            with open(f"/run/netns/{self.names[0]}") as file:
                if ctypes.CDLL(None, use_errno=True).setns(file.fileno(), CLONE_NEWNET) != 0:
                    raise Refused(f"cannot enter {self.names[0]}: {os.strerror(ctypes.get_errno())}")
            return socket.socket(socket.AF_PACKET, socket.SOCK_RAW | socket.SOCK_NONBLOCK)

        with ThreadPoolExecutor(1) as thread:  # only that thread enters the namespace
            tap = thread.submit(open_socket).result()
        with tap:
            tap.setsockopt(socket.SOL_SOCKET, SO_RCVBUFFORCE, 4 << 20)
            tap.bind(("eth0", ETH_P_ALL))
            action()
            packets = []
            try:
                while len(packets) < 10000:
                    packets.append(tap.recv(65536))
            except BlockingIOError:
                pass
        return b"".join(packet for packet in packets if len(packet) > 1000)

    def line_rate(self, processes):
        """Bytes per second that iperf3 gets over one link."""
        server = processes.start("iperf3", ["iperf3", "--server", "--one-off"], netns=self.names[1])
        words = ["ip", "netns", "exec", self.names[0], "iperf3", "--client", self.address(1), "--json"]
        deadline = time.monotonic() + 10
        try:
            while True:
                done = subprocess.run(
                    words + ["--time", str(IPERF_SECONDS), "--omit", "1"],
                    capture_output=True, text=True, check=False)
                intervals = json.loads(done.stdout or "{}").get("intervals", [])
                # Its own summary counts the time that is to be omitted.
                rates = [i["sum"]["bits_per_second"] for i in intervals if not i["sum"]["omitted"]]
                if rates:
                    return statistics.median(rates) / 8
                if time.monotonic() > deadline:  # the server may not listen yet
                    raise Refused(f"iperf3: {' '.join(done.stdout.split())[-300:]}")
                time.sleep(0.1)
        finally:
            processes.end([server])
