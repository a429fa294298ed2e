"""Owns one private daemon and its directory. A program that _launch.py starts.

Standard input is a socket to the rank that started it. Two exchanges of one JSON line each come
first: settings in, this node's address and public key out; all nodes in, ready out. After that,
each local rank holds a connection. The daemon is stopped when the last one is closed and no job
runs on any node, or when torchrun has died.
"""

from __future__ import annotations

import contextlib
import ctypes
import json
import os
import resource
import select
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path
from typing import Any

START_SECONDS = 30
STOP_SECONDS = 15
SYS_PIDFD_OPEN = 434  # Some builds of Python lack os.pidfd_open().
UNSET = ("SEQSYNC_NODE_", "SEQSYNC_PEERS_", "SEQSYNC_SECURITY_", "LISTEN_", "WATCHDOG_")


def reserve_ports(address: str, stack: contextlib.ExitStack) -> int:
    """Binds two consecutive ports, for control and for tensors, and returns the first."""
    if not address:
        raise OSError("this node's address is unknown; set SEQSYNC_ADDRESS on every node")
    family = socket.getaddrinfo(address, None)[0][0]
    first = os.environ.get("SEQSYNC_PORT", "0")
    if not first.isdecimal() or int(first) > 65534:
        raise OSError(f"SEQSYNC_PORT is {first!r}; it must be 0 to 65534")
    for _ in range(100):
        pair = [stack.enter_context(socket.socket(family)) for _ in range(2)]
        try:
            for offset, held in enumerate(pair):
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, int(first) > 0)
                held.bind((address, pair[0].getsockname()[1] + 1 if offset else int(first)))
                held.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)  # For the daemon.
            return int(pair[0].getsockname()[1])
        except (OSError, OverflowError) as error:
            problem = error
            time.sleep(0.05)  # After a restart, the previous daemon may still have the ports.
    raise OSError(f"cannot listen at {address}, port {first} and the next: {problem}")


def probe(node: dict[str, Any], starter: socket.socket) -> None:
    """Fails if a peer cannot be reached. The ranks would otherwise wait for the join timeout."""
    deadline = time.monotonic() + START_SECONDS
    for port in node["port"], node["port"] + 1:
        while True:
            try:
                socket.create_connection((node["address"], port), 2).close()
                break
            except OSError as error:
                if time.monotonic() > deadline or select.select([starter], [], [], 0.05)[0]:
                    raise OSError(
                        f"cannot reach the daemon at {node['address']}, port {port}: {error}; "
                        "choose the network and ports with SEQSYNC_ADDRESS and SEQSYNC_PORT"
                    ) from None


def configuration(directory: str, settings: dict[str, Any], nodes: list[dict[str, Any]]) -> str:
    text = (
        f"[node]\nname = node-{settings['node']}\nruntime-dir = {directory}\n"
        f"state-dir = {directory}\n"
        f"[timeouts]\njoin = {settings['timeout']}s\nstep = {settings['timeout']}s\n"
    )
    if len(nodes) > 1:
        text += f"[security]\nsecret-key-file = {directory}/key\n[peers]\n"
        for index, node in enumerate(nodes):
            host = f"[{node['address']}]" if ":" in node["address"] else node["address"]
            text += f"member = node-{index} tcp://{host}:{node['port']} {node['key']}\n"
    return text


def stop(daemon: subprocess.Popen[bytes]) -> None:
    daemon.terminate()
    try:
        daemon.wait(STOP_SECONDS)
    except subprocess.TimeoutExpired:
        daemon.kill()
        daemon.wait()


def supervise(ranks: list[socket.socket], stack: contextlib.ExitStack) -> None:
    starter = ranks[0]
    lines = starter.makefile("rb")
    settings = json.loads(lines.readline())
    program, address = settings["program"], settings["address"]
    # The path of a socket has at most 107 bytes.
    base = tempfile.gettempdir() if len(os.fsencode(tempfile.gettempdir())) <= 64 else "/tmp"
    directory = stack.enter_context(tempfile.TemporaryDirectory(prefix="seqsync-", dir=base))
    log = Path(directory, "log")
    node = {"directory": directory, "address": address}
    if address is not None:
        node["port"] = reserve_ports(address, stack)
        key = subprocess.check_output([program, "--genkey", f"{directory}/key"], timeout=30)
        node["key"] = key.decode().strip()
    listener = socket.create_server(f"{directory}/supervisor.sock", family=socket.AF_UNIX)
    notify = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
    notify.bind(f"{directory}/notify")
    starter.sendall(json.dumps(node).encode() + b"\n")

    nodes = json.loads(lines.readline())
    Path(directory, "conf").write_text(configuration(directory, settings, nodes))
    environment = {k: v for k, v in os.environ.items() if not k.startswith(UNSET)}
    lifeline, theirs = socket.socketpair()  # Either end reads EOF when the other's process dies.
    with theirs, log.open("wb") as output:
        daemon = subprocess.Popen(
            [program, "--config", f"{directory}/conf", "--exit-with-fd", "0"],
            stdin=theirs.fileno(),
            stderr=output,
            env=environment | {"NOTIFY_SOCKET": f"{directory}/notify"},
        )
    stack.callback(stop, daemon)
    stack.callback(notify.close)
    if notify not in select.select([notify, lifeline], [], [], START_SECONDS)[0]:
        raise OSError(log.read_text(errors="replace")[-2000:] or "seqsyncd is not ready in time")
    if len(nodes) > 1:
        os.unlink(f"{directory}/key")
        probe(nodes[settings["node"] - 1], starter)
    fatal: list[Any] = [lifeline]
    polled = None  # Without pidfd_open(), torchrun is looked up at each status of the daemon.
    if settings["launcher"]:
        pidfd = ctypes.CDLL(None).syscall(SYS_PIDFD_OPEN, settings["launcher"], 0)
        if pidfd >= 0:
            fatal.append(pidfd)
        else:
            polled = Path("/proc", str(settings["launcher"]))
    starter.sendall(b'{"ready": true}\n')

    alive = set(ranks)
    while alive or len(nodes) > 1:
        for source in select.select([listener, notify, *fatal, *alive], [], [])[0]:
            if source in fatal or (polled and not polled.exists()):
                cause = "torchrun has ended" if source is not lifeline else "the daemon has ended"
                tail = log.read_text(errors="replace")[-2000:] if source is lifeline else ""
                print(f"seqsync: {cause}\n{tail}", end="", file=sys.stderr)
                return
            if source is listener:
                ranks.append(listener.accept()[0])
                alive.add(ranks[-1])
            elif source is notify:  # The daemon reports its status every second.
                if notify.recv(4096).startswith(b"STATUS=0 jobs") and not alive:
                    return
            else:
                alive.remove(source)
                if alive:  # Only the last rank waits for the cleanup.
                    source.shutdown(socket.SHUT_RDWR)


def main() -> None:
    for number in signal.SIGTERM, signal.SIGINT, signal.SIGHUP:
        signal.signal(number, lambda *_: sys.exit(1))
    ranks = [socket.socket(fileno=0)]
    with contextlib.ExitStack() as stack:
        try:
            supervise(ranks, stack)
        except (OSError, ValueError, subprocess.SubprocessError) as error:
            limit = resource.getrlimit(resource.RLIMIT_FSIZE)[0]
            text = f"{error} (ulimit -f allows {limit} bytes)" if 0 <= limit < 4096 else str(error)
            with contextlib.suppress(OSError):
                ranks[0].sendall(json.dumps({"error": text}).encode() + b"\n")
    os._exit(0)  # The last rank takes the end of its connection for the end of this process.


if __name__ == "__main__":
    main()
