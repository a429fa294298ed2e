"""The flags of `seqsync-run`. As in torchrun, PET_NAME gives the default of the flag --name."""

from __future__ import annotations

import argparse
import os
import shutil
import urllib.parse
from collections.abc import Callable, Mapping

from seqsync._launching.rendezvous import LOOPBACK

_PREFIX = "PET_"
_RENDEZVOUS_VARIABLES = "PET_RDZV_ENDPOINT", "PET_RDZV_BACKEND", "PET_STANDALONE"


class _UsageError(Exception):
    """The value of the option `name` cannot be used."""

    def __init__(self, name: str, problem: str) -> None:
        self.name = name
        self.problem = problem


def parse(description: str) -> argparse.Namespace:
    """Returns the checked options, or exits with a message."""
    variables = dict(os.environ)
    flags = _parser(description, variables={}).parse_args()
    if flags.master_addr or flags.master_port:  # The command line says where the nodes meet.
        for variable in _RENDEZVOUS_VARIABLES:
            variables.pop(variable, None)
    parser = _parser(description, variables)
    options = parser.parse_args()
    given = dict(vars(options))
    try:
        _check_other_variables(options)
        _read_switches(options)
        _read_endpoint(options)
        options.nnodes = _node_count(options.nnodes)
        options.nproc_per_node = _worker_count(options.nproc_per_node)
        _check_ranges(options)
    except _UsageError as error:
        variable = _PREFIX + error.name.upper()
        value = given.get(error.name, os.environ.get(variable))
        is_from_variable = os.environ.get(variable) == str(value)
        source = variable if is_from_variable else "--" + error.name.replace("_", "-")
        parser.error(f"{source} is {value}; {error.problem}")
    find = shutil.which if options.no_python else os.path.exists
    if not options.module and not find(options.script):
        parser.error(f"cannot find {options.script}")
    return options


def _parser(description: str, variables: Mapping[str, str]) -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="seqsync-run",
        description=description,
        epilog="A variable such as PET_NPROC_PER_NODE gives the default of its flag.",
        allow_abbrev=False,
    )

    def flags(name: str) -> list[str]:
        return sorted({f"--{name.replace('_', '-')}", f"--{name}"})

    def add(name: str, default: str | None, text: str, kind: Callable[[str], object] = str) -> None:
        value = variables.get(_PREFIX + name.upper()) or default
        text = f"{text} ({default})" if default else text
        parser.add_argument(*flags(name), type=kind, default=value, help=text)

    def add_switch(name: str, text: str, *short: str) -> None:
        value = variables.get(_PREFIX + name.upper()) or "0"
        names = [*short, *flags(name)]
        parser.add_argument(*names, action="store_const", const="1", default=value, help=text)

    add("nnodes", "1", "number of nodes; the script's min_ranks says how many ranks must be left")
    add("node_rank", "0", "of this node; node 0 coordinates", int)
    add("nproc_per_node", "1", "workers on this node: a number, gpu, cpu or auto")
    add("master_addr", None, "host of node 0 (127.0.0.1)")
    add("master_port", None, "a free port on node 0 (29500, or any free one for one node)", int)
    add("max_restarts", "0", "of this node's workers and daemon, in all", int)
    shutdown_timeout = variables.get("TORCH_ELASTIC_SHUTDOWN_TIMEOUT") or "30"
    add("shutdown_timeout", shutdown_timeout, "seconds from SIGTERM to SIGKILL", int)
    add("rdzv_id", "", "name of the run, equal on all nodes (Slurm's job, or else the command)")
    add("rdzv_endpoint", "", "HOST:PORT, in place of --master-addr and --master-port")
    add("rdzv_backend", "static", "several nodes need static, and one node ignores it")
    add_switch("standalone", "run on one node, with a free port")
    add_switch("module", "run the script as python -m", "-m")
    add_switch("no_python", "run any program")
    parser.add_argument("script")
    parser.add_argument("arguments", nargs=argparse.REMAINDER)
    return parser


def _check_other_variables(options: argparse.Namespace) -> None:
    """Refuses a variable that would change what the installed torchrun does, unless we obey it."""
    others = [
        variable
        for variable in os.environ
        if variable.startswith(_PREFIX) and variable.removeprefix(_PREFIX).lower() not in options
    ]
    if not others:
        return
    defaults = _torchrun_defaults()
    for variable in others:
        name = variable.removeprefix(_PREFIX).lower()
        if name in defaults and os.environ[variable] not in ("", defaults[name]):
            raise _UsageError(name, "seqsync-run lacks this option of torchrun, so unset it")


def _torchrun_defaults() -> dict[str, str]:
    """The default of each option, spelled as its variable would have it."""
    from torch.distributed.run import get_args_parser

    hidden = {name: os.environ.pop(name) for name in list(os.environ) if name.startswith(_PREFIX)}
    try:
        defaults = vars(get_args_parser().parse_args(["script"]))
    finally:
        os.environ.update(hidden)
    return {name: "0" if value is False else str(value) for name, value in defaults.items()}


def _read_switches(options: argparse.Namespace) -> None:
    for name in "standalone", "module", "no_python":
        text = getattr(options, name)
        if not text.isdecimal():
            raise _UsageError(name, "it must be 0 or 1")
        setattr(options, name, int(text) > 0)
    if options.module and options.no_python:
        raise _UsageError("no_python", "it is not allowed with --module")


def _read_endpoint(options: argparse.Namespace) -> None:
    if options.rdzv_id == "none":  # torchrun's default
        options.rdzv_id = ""
    if options.standalone:
        options.master_addr = None
        options.master_port = None
    elif options.rdzv_endpoint:
        try:
            endpoint = urllib.parse.urlsplit(f"//{options.rdzv_endpoint}")
            options.master_port = endpoint.port or options.master_port
        except ValueError:
            raise _UsageError("rdzv_endpoint", "it must be HOST or HOST:PORT") from None
        options.master_addr = endpoint.hostname or options.master_addr
    options.master_addr = options.master_addr or LOOPBACK


def _node_count(text: str) -> int:
    least, _, most = text.partition(":")
    if not least.isdecimal() or int(least) < 1 or most not in ("", least):
        raise _UsageError("nnodes", "it must be one number, 1 or more")
    return int(least)


def _worker_count(text: str) -> int:
    if text in ("gpu", "auto"):
        import torch

        if gpus := torch.cuda.device_count():
            return gpus
        if text == "gpu":
            raise _UsageError("nproc_per_node", "there is no GPU")
    if text in ("cpu", "auto"):
        return len(os.sched_getaffinity(0))
    if not text.isdecimal() or int(text) < 1:
        raise _UsageError("nproc_per_node", "it must be one number, 1 or more, or gpu, cpu or auto")
    return int(text)


def _check_ranges(options: argparse.Namespace) -> None:
    if not 0 <= options.node_rank < options.nnodes:
        raise _UsageError("node_rank", f"it must be 0 to {options.nnodes - 1}")
    if options.master_port is not None and not 0 < options.master_port < 65536:
        raise _UsageError("master_port", "it must be 1 to 65535")
    for name in "max_restarts", "shutdown_timeout":
        if getattr(options, name) < 0:
            raise _UsageError(name, "it must be 0 or more")
    if options.nnodes > 1 and options.standalone:
        raise _UsageError("nnodes", "it must be 1 with --standalone")
    if options.nnodes > 1 and options.rdzv_backend != "static":
        raise _UsageError("rdzv_backend", "it must be static, with a --node-rank for each node")
