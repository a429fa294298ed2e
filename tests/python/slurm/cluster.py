"""A real Slurm of two nodes on one machine. It needs root.

Each node has its own network, host name, process IDs, /run and TMPDIR, and shares the other files.
The nodes can reach only each other. They end with this process, even if it is killed.

    PYTHONPATH=tests/python python -m slurm.cluster [--service] FOLDER COMMAND ...

runs one command, such as `bash`, in FOLDER on the first node.
"""

import argparse
import contextlib
import os
import shutil
import signal
import subprocess
import sys
import tempfile
from pathlib import Path
from subprocess import DEVNULL, PIPE, STDOUT

import pytest
from support.processes import DEADLINE, line, network, until

import seqsync
from seqsync._library import NATIVE

HERE = Path(__file__).absolute().parent
NODES = {"node-a": "10.77.0.1", "node-b": "10.77.0.2"}
UNSHARE = ["unshare", "--mount", "--uts", "--ipc", "--pid", "--kill-child", "--mount-proc"]
TMPDIR = "/run/tmp"
SERVICE = "/run/seqsync"
ENVIRONMENT = {
    "PATH": f"{NATIVE}/bin:{Path(sys.executable).parent}:/usr/sbin:/usr/bin",
    "PYTHONPATH": str(Path(seqsync.__file__).absolute().parent.parent),
    "LANG": "C.UTF-8",
    "TMPDIR": TMPDIR,
    "SLURM_CONF": str(HERE / "slurm.conf"),
    "OMP_NUM_THREADS": "1",
    "CUDA_VISIBLE_DEVICES": "",
    # Jobs run as root, since other users may be unable to read this Python.
    "OMPI_ALLOW_RUN_AS_ROOT": "1",
    "OMPI_ALLOW_RUN_AS_ROOT_CONFIRM": "1",
}


def only_child(process):
    return int(subprocess.check_output(["pgrep", "--parent", str(process.pid)]))


class Node:
    def __init__(self, name, host, packages, folder):
        self.name, self.folder = name, folder
        self.daemons = {}
        command = [*host, *UNSHARE, HERE / "init-node", name, packages]
        self.unshare = subprocess.Popen(command, stdin=PIPE, stdout=PIPE, stderr=PIPE)
        line(self.unshare)
        self.pid = only_child(self.unshare)

    def close(self):
        self.unshare.communicate(timeout=DEADLINE)
        for daemon in self.daemons.values():
            daemon.wait(DEADLINE)

    def path(self, inside):
        """A file of this node, as seen from outside."""
        return Path(f"/proc/{self.pid}/root{inside}")

    def command(self, *words, **variables):
        variables = ENVIRONMENT | {"HOME": self.folder} | variables
        enter = ["nsenter", f"--target={self.pid}", "--mount", "--uts", "--ipc", "--pid", "--net"]
        env = ["env", "-i", f"--chdir={self.folder}", *(f"{k}={v}" for k, v in variables.items())]
        return [*enter, *env, *map(str, words)]

    def run(self, *words, check=True, **variables):
        command = self.command(*words, **variables)
        done = subprocess.run(command, input="", capture_output=True, text=True, timeout=DEADLINE)
        assert not (check and done.returncode), f"{words}: {done.stdout}{done.stderr}"
        return done

    def start(self, program, *words, **variables):
        command = self.command(program, *words, **variables)
        with open(self.folder / f"{program}.{self.name}.log", "a") as log:
            daemon = subprocess.Popen(command, stdin=DEVNULL, stdout=log, stderr=STDOUT)
        self.daemons[program] = daemon

    def start_munge(self, key):
        self.path("/run/munge/key").touch(0o600)
        self.path("/run/munge/key").write_bytes(key)
        self.start("munged", "-F", "--key-file=/run/munge/key", "--seed-file=/run/munge/seed")
        until(lambda: self.run("munge", "-n", check=False).returncode == 0, "munged")

    def start_service(self):
        self.start("seqsyncd", "-c", f"{SERVICE}/conf", SEQSYNC_NODE_STATE_DIR=SERVICE)

    def stop_service(self):
        daemon = self.daemons["seqsyncd"]
        os.kill(only_child(daemon), signal.SIGTERM)
        assert daemon.wait(DEADLINE) == 0

    def is_service_healthy(self):
        status = self.run("seqctl", "--admin", f"{SERVICE}/admin.sock", "status", check=False)
        return status.returncode == 0


class Cluster:
    def __init__(self, nodes, folder):
        self.nodes, self.folder = nodes, folder
        self.first = nodes[0]

    def start_slurm(self):
        key = os.urandom(128)
        for node in self.nodes:
            node.start_munge(key)
        self.first.start("slurmctld", "-D")
        for node in self.nodes:
            node.start("slurmd", "-D")
        states = "sinfo", "--noheader", "--format=%D %T"
        until(lambda: self.first.run(*states, check=False).stdout == "2 idle\n", "Slurm's nodes")

    def start_services(self):
        """Later jobs use these daemons instead of private ones."""
        members = [f"{name}={address}" for name, address in NODES.items()]
        with tempfile.TemporaryDirectory(dir=self.folder) as keys:
            self.first.run("seqsyncd", "--init-cluster", f"{keys}/nodes", *members)
            for node in self.nodes:
                install = "--user", "root", "--install-node", f"{keys}/nodes/{node.name}.node"
                node.run("seqsyncd", "-c", f"{SERVICE}/conf", *install)
                node.start_service()
        for node in self.nodes:
            until(node.is_service_healthy, f"the daemon of {node.name}")


def skip_if_unsupported():
    if os.geteuid() != 0:
        pytest.skip("Slurm's nodes need root")
    if not shutil.which("apt-get"):
        pytest.skip("Slurm comes from Debian's packages, and apt-get is missing")
    overlay = ["mount", "-t", "overlay", "-o", f"lowerdir={HERE}:/etc", "overlay", "/etc"]
    probe = subprocess.run([*UNSHARE, *overlay], capture_output=True, text=True)
    if probe.returncode:
        pytest.skip(f"cannot make namespaces with an overlay mount: {probe.stderr.strip()}")


@contextlib.contextmanager
def running_cluster(folder):
    """Commands run in `folder`, which also gets the daemons' logs."""
    skip_if_unsupported()
    with network(len(NODES)) as (_, hosts), contextlib.ExitStack() as stack:
        packages = subprocess.check_output([HERE / "fetch-packages"], text=True).strip()
        nodes = [
            stack.enter_context(contextlib.closing(Node(name, host, packages, folder)))
            for name, host in zip(NODES, hosts, strict=True)
        ]
        cluster = Cluster(nodes, folder)
        cluster.start_slurm()
        yield cluster


def main():
    parser = argparse.ArgumentParser(description="Runs a command on a Slurm of two nodes.")
    parser.add_argument("--service", action="store_true", help="start seqsyncd on each node")
    parser.add_argument("folder", type=Path)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    options = parser.parse_args()
    options.folder.mkdir(parents=True, exist_ok=True)
    with running_cluster(options.folder.absolute()) as cluster:
        if options.service:
            cluster.start_services()
        return subprocess.call(cluster.first.command(*options.command))


if __name__ == "__main__":
    sys.exit(main())
