"""A job on one host listens only on loopback, and believes no other user of that host."""

import contextlib
import ctypes
import ipaddress
import os
import socket
import subprocess
import sys
from pathlib import Path
from unittest import mock

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.elastic_runs import RUN
from support.gpus import join
from support.processes import finish, line, network, until
from support.split.variable import set_variable
from torch import nn

from seqsync import _nccl
from seqsync._launching.rendezvous import is_on_one_host
from seqsync.torch import Context

CLONE_NEWUTS = 0x04000000
CLONE_NEWNET = 0x40000000
NOBODY = 65534
needs_root = pytest.mark.skipif(os.getuid() != 0, reason="only root can act as another user")


def listeners(pid="self"):
    """Returns the address and port of each TCP socket at which the process listens."""
    own = set()
    for entry in Path(f"/proc/{pid}/fd").iterdir():
        with contextlib.suppress(FileNotFoundError):
            own.add(os.readlink(entry))
    found = set()
    for table in Path(f"/proc/{pid}/net").glob("tcp*"):
        for row in map(str.split, table.read_text().splitlines()[1:]):
            if row[3] == "0A" and f"socket:[{row[9]}]" in own:
                address, port = row[1].split(":")
                words = (bytes.fromhex(address[i : i + 8]) for i in range(0, len(address), 8))
                packed = b"".join(word[::-1] for word in words)
                found.add((str(ipaddress.ip_address(packed)), int(port, 16)))
    return found


def addresses_since(before):
    return {address for address, _ in listeners() - before}


@pytest.fixture
def master():
    """On one host, the port is only the store's name. Holding it keeps other tests off that."""
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield {"MASTER_ADDR": "localhost", "MASTER_PORT": held.getsockname()[1]}


@pytest.mark.parametrize(
    ("variables", "expected"),
    [
        ("MASTER_ADDR=localhost", True),
        ("MASTER_ADDR=node-a", False),
        ("MASTER_ADDR=127.0.1.1", False),  # what `hostname -i` prints on Debian
        ("MASTER_ADDR=node-a LOCAL_WORLD_SIZE=2", True),
        ("MASTER_ADDR=localhost LOCAL_WORLD_SIZE=1", False),
        ("MASTER_ADDR=node-a OMPI_COMM_WORLD_LOCAL_SIZE=2", True),
        ("SLURM_JOB_ID=5 SLURM_STEP_ID=0 SLURM_NTASKS=2 SLURM_STEP_NUM_NODES=1", True),
        ("SLURM_JOB_ID=5 SLURM_STEP_ID=0 SLURM_NTASKS=2 SLURM_STEP_NUM_NODES=2", False),
        ("SLURM_JOB_ID=5 SLURM_STEP_ID=0 SLURM_NTASKS=1 SLURM_STEP_NUM_NODES=1", False),
    ],
)
def test_the_launcher_says_whether_a_run_has_one_host(monkeypatch, variables, expected):
    monkeypatch.setattr(os, "environ", dict(x.split("=") for x in variables.split()))
    assert is_on_one_host(2) is expected


HOLD = """
    from seqsync._launching.rendezvous import Rendezvous
    session = Session("a")
    store = Rendezvous(RANK, 2, None, 60).store
    store.set(f"of {RANK}", "a longer text")
    store.set(f"of {RANK}", "text")
    say(total(session), store.get(f"of {1 - RANK}").decode())
    while not (HERE / "end").exists():
        threading.Event().wait(0.05)
"""


@pytest.mark.parametrize("launcher", ["variables", "seqsync-run"])
def test_ranks_and_their_private_daemon_open_no_port(place, master, launcher):
    if launcher == "variables":
        processes = outputs = place.ranks(HOLD, [0, 0], **master)
    else:
        processes = [place.start(*RUN, "--nproc-per-node", 2, place.script(HOLD))]
        outputs = processes * 2
    assert [line(each) for each in outputs] == ["2 text"] * 2
    found = [listeners(pid) for pid in place.processes()]
    (place.folder / "end").touch()
    for process in processes:
        finish(process)
    assert len(found) >= 4 and not any(found)


def test_a_second_run_with_the_port_is_refused(place, master):
    first = place.ranks(HOLD, [0, 0], **master)
    assert [line(each) for each in first] == ["2 text"] * 2
    second = place.python(HOLD, RANK=0, WORLD_SIZE=2, **master)
    assert f"port {master['MASTER_PORT']} on" in finish(second, 1)[1]
    (place.folder / "end").touch()
    for process in first:
        finish(process)


def enter(host, address):
    """Moves this rank to a host whose name means `address`, where Gloo listens by default."""
    libc = ctypes.CDLL(None)
    with open(f"/proc/{host[-1]}/ns/net") as file:
        assert libc.setns(file.fileno(), CLONE_NEWNET) == 0
    assert libc.unshare(CLONE_NEWUTS) == 0
    socket.sethostname(address)


def sum_on_device(device):
    with Context(nn.Module(), transport="device").step(2) as step:
        return step.sum(torch.ones(4, device=device)).item()


def train_in_turns(device):
    """Returns the addresses at which seqsync has begun to listen."""
    set_variable(2)
    before = listeners()
    layers = (nn.Sequential(nn.Linear(16, 16), nn.Tanh()) for _ in range(3))
    model = nn.parallel.DistributedDataParallel(nn.Sequential(*layers).to(device))
    model(torch.randn(1, 256, 16, device=device)).square().mean().backward()
    return addresses_since(before)


def with_gloo(hosts, mode):
    number = int(os.environ["RANK"]) % len(hosts)
    enter(hosts[number], f"10.77.0.{number + 1}")
    if mode != "no group":
        rank = int(os.environ["RANK"])
        dist.init_process_group("gloo", "tcp://10.77.0.1:29500", rank=rank, world_size=2)
    if mode == "variable":
        return train_in_turns("cpu")
    before = listeners()
    assert sum_on_device("cpu") == 8
    return addresses_since(before)


@pytest.mark.oldest
@pytest.mark.parametrize("mode", ["no group", "group", "variable"])
def test_gloo_listens_on_loopback_on_one_host(ranks, mode):
    with network(1) as (_, hosts):
        assert ranks(with_gloo, hosts, mode) == [{"127.0.0.1"}] * 2


@pytest.mark.oldest
def test_several_hosts_use_the_store_of_the_script(ranks):
    with network(2) as (_, hosts):
        assert ranks(with_gloo, hosts, "group", nodes=2) == [{"10.77.0.1"}, {"10.77.0.2"}]


def test_several_hosts_without_a_store_open_one(ranks):
    with network(2) as (_, hosts):
        first, second = ranks(with_gloo, hosts, "no group", nodes=2)
    assert first - {"::", "0.0.0.0"} == {"10.77.0.1"} != first and second == {"10.77.0.2"}


def with_nccl(folder, mode):
    os.environ.pop("NCCL_SOCKET_IFNAME", None)
    os.environ["NCCL_CONF_FILE"] = str(folder / "nccl.conf")
    if mode == "variable":
        join(folder)
        assert not train_in_turns("cuda")
    else:
        assert sum_on_device("cuda") == 8
        assert not listeners()
    assert sys.modules["seqsync.torch._transport.communicator"]._backends
    child = subprocess.run(["printenv", "NCCL_SOCKET_IFNAME"], capture_output=True, timeout=60)
    assert not child.stdout, "a child process has lost its network"
    return bool(mock_gpu.counters()["loopback_communicators"])


@pytest.mark.oldest
@pytest.mark.parametrize("mode", ["no group", "configured", "variable"])
@pytest.mark.needs_mock("an NCCL without ports")
def test_gpus_on_one_host_need_no_port_for_a_store(gpus, tmp_path, mode):
    """The mock's NCCL has no TCP sockets. NCCL's file or the script's group sets the interface."""
    if mode == "configured":
        (tmp_path / "nccl.conf").write_text("NCCL_SOCKET_IFNAME=eth0\n")
    assert gpus(with_nccl, tmp_path, mode) == [mode == "no group"] * 2


@pytest.mark.parametrize(
    ("file", "is_named", "prefix", "expected"),
    [
        ("named.conf", True, "", None),
        (".nccl.conf", False, "", None),
        (".nccl.conf", True, "", "1"),  # NCCL reads the named file in its place
        ("system.conf", True, "", None),
        ("system.conf", False, "#", "1"),
        ("system.conf", False, " ", "1"),
    ],
)
def test_a_setting_in_the_files_of_nccl_wins(tmp_path, file, is_named, prefix, expected):
    name = "NCCL_LAUNCH_ORDER_IMPLICIT"
    (tmp_path / file).write_text(f"NCCL_DEBUG=WARN\n{prefix}{name}=0\n")
    named = str(tmp_path / "named.conf") if is_named else ""
    with (
        mock.patch.dict(os.environ, HOME=str(tmp_path), NCCL_CONF_FILE=named),
        mock.patch.object(_nccl, "_SYSTEM_FILE", str(tmp_path / "system.conf")),
    ):
        os.environ.pop(name, None)
        _nccl.order_launches()
        assert os.environ.get(name) == expected


@pytest.mark.parametrize(
    ("variables", "code", "expected"),
    [
        ({"SEQSYNC_SPLIT": "2"}, "", "1"),
        ({"SEQSYNC_CP_SIZE": "2"}, "", "1"),
        ({}, "import seqsync.torch", "1"),
        ({"SEQSYNC_SPLIT": "2", "NCCL_LAUNCH_ORDER_IMPLICIT": "0"}, "", "0"),
        ({"SEQSYNC_SPLIT": "1"}, "", "None"),
    ],
    ids=["split", "cp_size", "import", "user", "off"],
)
@pytest.mark.cases(thorough=["import"])
def test_nccl_orders_its_launches(place, variables, code, expected):
    place.environment.pop("NCCL_LAUNCH_ORDER_IMPLICIT", None)
    show = f"{code}\nimport os; print(os.environ.get('NCCL_LAUNCH_ORDER_IMPLICIT'))"
    assert finish(place.start(sys.executable, "-c", show, **variables))[0] == f"{expected}\n"


# The start of a process that may become another user once it has imported all that it needs.
OTHER_USER = f"""
    import socket
    from seqsync._launching import local_store
    name = os.environ["MASTER_PORT"]
    address = local_store._address(name)
    os.seteuid({NOBODY})
"""


@needs_root
def test_another_user_neither_gets_nor_serves_the_store(place, master):
    waiting = place.python(HOLD, RANK=0, WORLD_SIZE=2, **master)
    name = f"@seqsync/0/{master['MASTER_PORT']}"
    until(lambda: name in Path("/proc/net/unix").read_text(), "the store")
    ask = """
    with socket.socket(socket.AF_UNIX) as connection:
        connection.connect(address)
        say(socket.recv_fds(connection, 1, 1)[1])
    """
    assert finish(place.python(OTHER_USER + ask, **master))[0] == "[]\n"
    (place.folder / "end").touch()
    assert finish(place.python(HOLD, RANK=1, WORLD_SIZE=2, **master))[0] == "2 text\n"
    finish(waiting)

    serve = """
    with socket.create_server(address, family=socket.AF_UNIX):
        say("ready")
        sys.stdin.read()
    """
    other = place.python(OTHER_USER + serve, **master)
    line(other)
    refused = place.python(HOLD, RANK=1, WORLD_SIZE=2, **master)
    assert "a process of another user serves the store" in finish(refused, 1)[1]
    finish(other)


# A store in which another directory has replaced that of the daemon.
REPLACED_DIRECTORY = """
    import json, socket
    other = Path(os.environ["OTHER"])

    class Replaced(Files):
        def set(self, key, value):
            if key.endswith("/node/0"):
                node = json.loads(value)
                if os.environ["KIND"] == "link":
                    (other / "supervisor.sock").symlink_to(f"{node['directory']}/supervisor.sock")
                else:
                    self.listener = socket.socket(socket.AF_UNIX)
                    self.listener.bind(str(other / "supervisor.sock"))
                    os.seteuid(65534)
                    self.listener.listen()
                    os.seteuid(0)
                value = json.dumps(node | {"directory": str(other)})
            super().set(key, value)

    store = Replaced()
    if RANK == 0:
        from seqsync._launching import launch
        launch.DaemonLaunch._part = lambda _: sys.stdin.read()
        say(launch.private_daemon(0, 2, store, None).decode())
        launch.release()
    else:
        Session("a", store=store)
"""


@pytest.mark.parametrize("kind", ["link", pytest.param("socket", marks=needs_root)])
def test_a_store_cannot_name_the_daemon_of_another_user(place, kind):
    (other := place.folder / "other").mkdir()
    first, second = place.ranks(REPLACED_DIRECTORY, [0, 0], KIND=kind, OTHER=other)
    assert f"a daemon in {other}, which this user has not started" in finish(second, 1)[1]
    assert finish(first)[0].startswith(f"{place.tmp}/seqsync-")


def test_a_rank_of_an_older_package_is_named(place):
    script = """
        from seqsync._launching.launch import DaemonLaunch
        if RANK == 1:  # as release 0.8 describes itself
            describe = DaemonLaunch.describe
            DaemonLaunch.describe = lambda self: {
                key: value for key, value in describe(self).items() if key != "directory"
            }
        Session("a", store=Files())
    """
    first, second = place.ranks(script, [0, 0])
    assert "rank 1 has a release of seqsync before 0.10; install" in finish(first, 1)[1]
    finish(second, 1)


def test_a_directory_with_the_name_of_the_daemons_is_not_used(place):
    script = """
        directory = Path(os.fsdecode(Session("a")._options.socket_path)).parent
        directory.rename(HERE / "moved")
        directory.mkdir()
        (directory / "seqsync.sock").symlink_to(HERE / "moved" / "seqsync.sock")
        Session("b")
    """
    assert "its directory was removed" in finish(place.python(script), 1)[1]


def test_a_store_cannot_add_a_node_to_one_torchrun(place):
    torchrun = {"LOCAL_WORLD_SIZE": 2, "TORCHELASTIC_USE_AGENT_STORE": True}
    for process in place.ranks("Session('a', store=Files())", [0, 1], **torchrun):
        assert "its store describes 2 nodes" in finish(process, 1)[1]


@pytest.mark.parametrize("min_ranks", [0, 1])
def test_ranks_that_meet_only_at_a_shared_daemon_need_a_name(place, min_ranks):
    variables = {"SEQSYNC_SOCKET": place.folder / "unused.sock", "RANK": 0, "WORLD_SIZE": 2}
    run = place.python(f"Session('a', min_ranks={min_ranks})", **variables)
    assert "this run has no name" in finish(run, 1)[1]
