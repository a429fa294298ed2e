"""Finds the mutable objects that a model's code can reach.

    self.strength                       # an attribute of a module, or of an object in one
    layer.weight.grad_sample            # an attribute of a weight
    SETTINGS["strength"]                # a global variable that a method names
    lambda _, x, y: taken.append(y)     # the closure of a hook

Each object gets a path, which is the same on all ranks. The search does not enter a large
container; see Note [Large containers] in large/__init__.py.

Note [Missed state]
Python cannot tell in advance what a call will read, so this search is an estimate. It follows the
names in the bytecode, and skips libraries and objects with threads. A call takes no turn if the
search meets its limit, a queue, an iterator, or a value that another thread changes or would see
changed. Otherwise it only decides what a turn gets from its owner. Its mistakes have these effects:

- An object that the call does not use is saved and lent in vain.
- A missed value that differs between the ranks gives them different operators or operands.
  operand_check.py compares those, and raises.
- A missed write is not undone. If the model computes with the written value, a repeated pass
  differs from the first one, and operand_check.py raises too.
- Nothing notices a missed write that only the script reads, such as that of a counter. It happens
  once in each pass.
"""

from __future__ import annotations

import argparse
import concurrent.futures
import functools
import gc
import io
import multiprocessing.queues
import queue
import sys
import threading
import types
from collections import deque
from collections.abc import Collection, Iterable, Set
from typing import Any

import numpy as np
import torch
from torch import Tensor, nn

from seqsync import _packages
from seqsync.torch._core import streams
from seqsync.torch._core.containers import SCALARS, has_dict
from seqsync.torch._internals import compat, fsdp1, tree
from seqsync.torch._split.sending import contents, objects
from seqsync.torch._split.sending.contents import Names
from seqsync.torch._split.sending.files import Writer
from seqsync.torch._split.sending.packing import SentLate
from seqsync.torch._split.sending.values import CONTAINERS, is_data, is_flat, is_mutable, is_scalar
from seqsync.torch._split.state import script_code, unsaved
from seqsync.torch._split.state.large import sizes
from seqsync.torch._split.state.links import Links
from seqsync.torch._split.state.paths import (
    DEPTH_MAX,
    OF_SLOTS,
    OF_WEIGHT,
    is_parent,
    items_of,
    mutables_in,
    named_hooks,
    shown,
)
from seqsync.torch._split.state.thread_uses import ThreadUses, id_of_table
from seqsync.torch._split.state.uses import Uses
from seqsync.torch._transport.parts import is_wrapper

Place = tuple[str, Any]  # the path of a table, and a key

SENT_BYTES = 1 << 28  # of a tensor, or of those in a large container
_OUTLET_DEPTH_MAX = 4  # a file beyond that usually belongs to the script's trainer or logger
_OBJECTS_MAX = 20_000  # that the search visits, with some more for each module
_OBJECTS_PER_MODULE = 16
_WAIT_SECONDS = 600.0  # for a thread pool of the model

# These attributes stay with the hooks that they stand for. transformers would add its own again.
LASTING = "_seqsync", "_output_capturing_hooks_installed"

# These attributes mark the weights that ZeRO or FSDP1 manages.
_MARKS_OF_SHARDING = "ds_id", "param_idx_in_group", "_hp_mapping", "_fsdp_flattened"
_STATE_OF_ZERO = "ds_", "grad_accum"  # the beginnings of the attributes that its passes change
_OF_PYTORCH = frozenset(vars(nn.Module())) - {"training"}
HOOK_TABLES = tuple(
    name
    for name, table in sorted(vars(nn.Module()).items())
    if isinstance(table, dict) and "hooks" in name and "state_dict" not in name
)
_DATA = Tensor, np.ndarray, *CONTAINERS
_NAMESPACES = argparse.Namespace, types.SimpleNamespace, threading.local
_QUEUES = (
    *(queue.Queue, queue.SimpleQueue),
    *(multiprocessing.queues.Queue, multiprocessing.queues.SimpleQueue),
)
_NAMED_FUNCTIONS = types.FunctionType, types.BuiltinFunctionType
_QUEUE_METHODS = "put", "put_nowait", "get_nowait", "qsize"
_UNNAMED_METHODS = {"__call__", "__next__", "__enter__", "__exit__", "__iadd__", "__setitem__"}
_KNOWN_LIBRARIES = _packages.UNWATCHED_GLOBALS | sys.stdlib_module_names | {"einops"}
_MACHINES = concurrent.futures.Executor, threading.Thread, torch.Stream, torch.cuda.Stream


class Reach:
    """Collects the objects that `module` and the `others`, such as its arguments, refer to.

    The containers at the paths `as_large` count as large at any size. A weak reference may lead to
    a whole pipeline, so it is not followed.
    """

    def __init__(
        self, module: nn.Module, others: Iterable[object] = (), as_large: Collection[str] = ()
    ) -> None:
        self.large: dict[str, Any] = {}  # the containers that are lent in chunks, by path
        self.places: dict[str, list[Place]] = {}  # at which each of those is, by its path
        self.shapes: dict[str, object] = {}  # see `_add_table`
        self.shared: dict[str, Any] = {}  # the containers that another thread uses too, by path
        self.unnamed: set[str] = set()  # the paths of large attributes that no call's code names
        # Those of them to which only one attribute leads, each with its class and its name
        self.attributes: dict[str, tuple[type, str]] = {}
        self.left_alone: set[Place] = set()  # since only another thread uses their containers
        self.classes: set[type] = set()  # of the objects that are no modules
        self.objects: dict[str, Any] = {}  # by path
        self.scalars: dict[str, dict[Any, Any]] = {}  # by the path of their table, and their key
        self.data: dict[Place, Any] = {}  # the other values that can be sent, likewise
        self.unsent: dict[str, Tensor] = {}  # the tensors that are too large to send, by path
        self.loose: list[str] = []  # the paths of tensors and arrays in no table, as in a default
        self.files: list[Writer] = []
        self.global_generators: set[int] = set()  # the ids of those that it has a method of
        self.links = Links()
        self.outlet: str | None = None  # describes a file or a logger, whose writes would last
        self.obstacle: str | None = None  # says what no turn can lend or undo
        self.read_by_threads: list[Place] = []  # which must not get another rank's value
        self.modules: list[nn.Module] = []
        self.hook_counts: dict[str, int] = {}  # by the path of their table
        self.without_hooks: dict[str, Any] = {}  # the other tables, by path
        self.weights: dict[str, Tensor] = {}  # by path; none of ZeRO-3
        self._machines: list[object] = []  # objects that move weights in the background
        self._visited: list[object] = []  # each function, and the class of each other object
        self._unentered_weights: dict[str, Tensor] = {}  # by the path of their attributes
        self._seen: set[int] = set()
        self._seen_modules: set[int] = set()  # the ids of their attributes
        self._module_classes: set[type] = set()
        self.uses = Uses(self._module_classes)
        self._libraries: set[str] = set()  # the names of the Python modules that are not entered
        self._unsaved: list[tuple[str, object]] = []  # files, iterators and the like, by path
        self._lone_weights: dict[str, Tensor] = {}  # that belong to no module, by path
        self._of_libraries: set[str] = set()  # the paths of tables that only their code names
        self._followed: set[tuple[type, bool, int]] = set()  # see `_add_class`
        self._packages: set[str] = set()  # that define its modules
        self._tables: dict[int, tuple[str, Names, set[str]]] = {}  # by the id of their owner
        self._names: set[str] = set()  # that the code found so far reads as attributes
        self._variables: set[str] = set()  # likewise, as global variables
        self._names_in_calls: set[str] = set()  # the same, without those of constructors
        self._names_of_script: set[str] = set()  # of those, the ones outside installed packages
        # The names that those calls assign, each with its class if it is an attribute of `self`
        self._assigned: set[tuple[str, str]] = set()
        self._queues: list[str] = []  # their paths
        self._pending: deque[tuple[str, Any, int]] = deque()
        self._objects_left = _OBJECTS_MAX
        self._as_large = as_large
        self._paths_of_large: dict[int, str] = {}  # by id
        self._of_threads = ThreadUses()
        self._large_attributes: dict[str, Place] = {}  # by path
        self._owners: dict[str, type] = {}  # of the tables of attributes, by path
        self._found_again: set[str] = set()  # the paths of large containers with further names
        self._add_sharded_weights(module)
        self._add_modules("", module)
        self._pending.extend((f"argument {i}", x, 0) for i, x in enumerate(others))
        self._search()
        while self._unentered_weights:
            self._add_attributes_of_weights()
            self._search()
        self._find_unread_containers()
        self._find_values_of_threads()
        if path := next(filter(self._may_use_queue, self._queues), None):
            self.obstacle = (
                f"it can reach the queue {shown(path)}, whose items no turn can put back"
            )
        self._sort_unsaved()

    @property
    def may_have_obstacle(self) -> bool:
        return bool(self.obstacle or self.shared or self.read_by_threads)

    def _sort_unsaved(self) -> None:
        """Lists the files whose writes a pass can leave out. Any other object is an obstacle."""
        for path, x in self._unsaved:
            if unsaved.is_file(x) and unsaved.is_only_written(x, self.uses.named):
                self.files += unsaved.writers_of(x)
            elif self.uses.has_object(x):
                text = f"it uses {shown(path)}, whose state no turn can put back"
                self.obstacle = self.obstacle or text

    def weights_beside(self, model: nn.Module) -> dict[str, Tensor]:
        """Returns the plain weights outside `model` that a call may use, by path."""
        inside = set(map(id, tree.all_parameters(model)))
        found = {
            k: p for k, p in (self.weights | self._lone_weights).items() if id(p) not in inside
        }
        return {
            f".{path}": p
            for path, p in found.items()
            if _is_plain_weight(p) and self.uses.has_path(path) and p.untyped_storage().nbytes()
        }

    def _find_unread_containers(self) -> None:
        reads_tables = "vars" in self._variables or "__dict__" in self._names_in_calls
        for path, (table, name) in self._large_attributes.items():
            if name in self._names_in_calls:
                continue
            if path in self.shared:
                self.left_alone.add((table, name))
                del self.shared[path], self.large[path], self.places[path]
            elif sizes.is_large(self.large[path]):
                self.unnamed.add(path)
                if path not in self._found_again and not reads_tables:
                    self.attributes[path] = self._owners[table], name

    def _find_values_of_threads(self) -> None:
        """Sorts the values that another thread names: by whether a pass could disturb that."""
        threads = self._of_threads
        for path, x in self.shared.items():
            if id(x) in threads.changed:
                self.obstacle = self.obstacle or used_by_thread(path)
        for path in self.scalars if threads.named else ():
            table = id_of_table(self.objects[path])
            for key in sorted(threads.named.get(table, ())):
                if key in threads.assigned.get(table, ()):
                    self._add_assigned_by_thread(path, key)
                elif key in self.scalars[path] or (path, key) in self.data:
                    self._add_read_by_thread(path, key)

    def _add_assigned_by_thread(self, path: str, key: str) -> None:
        table = self.objects[path]
        if not isinstance(table, Names | types.CellType):  # other_threads.py serves a module
            return
        if isinstance(table, types.CellType) or key in self._names_in_calls | self._variables:
            self.obstacle = self.obstacle or used_by_thread(f"{path}.{key}")
            return
        self.left_alone.add((path, key))
        self.scalars[path].pop(key, None)
        self.data.pop((path, key), None)
        if table.names is None:
            hidden = [name for other, name in self.left_alone if other == path]
            self.objects[path] = contents.AllNamesBut(table.owner, hidden)
        else:
            table.names = [name for name in table.names if name != key]

    def _add_read_by_thread(self, path: str, key: str) -> None:
        is_cell = isinstance(self.objects[path], types.CellType)
        name = path.rpartition(".")[2] if is_cell else key
        classes = ["", *(x.__qualname__ for x in self._owners.get(path, object).__mro__)]
        is_assigned = any((x, name) in self._assigned for x in classes)
        if is_assigned or path.endswith(" buffers"):  # which change in place
            self.obstacle = self.obstacle or used_by_thread(path if is_cell else f"{path}.{key}")
        elif is_cell or key in self._names_in_calls | self._variables:
            self.read_by_threads.append((path, key))
        else:
            self.left_alone.add((path, key))

    def _may_use_queue(self, path: str) -> bool:
        """Returns False for one in an attribute that no call names, such as that of a trainer."""
        name = path.rpartition(".")[2]
        if path.startswith(("function", "argument")) or not name.isidentifier():
            return True
        return not self._names_in_calls.isdisjoint([name, *_QUEUE_METHODS])

    def _search(self) -> None:
        while True:
            while self._pending:
                self._visit(*self._pending.popleft())
            for path, table, names in list(self._tables.values()):
                self._add_names(path, table, names | self._named_attributes(table))
            if not self._pending:
                return

    def _add_if_large(self, path: str, x: object, place: Place | None = None) -> bool:
        """Adds `x` without entering it, if it is large or another thread may be changing it."""
        if not issubclass(type(x), CONTAINERS):
            return False
        name = place[1] if place and type(place[1]) is str else ""
        is_shared = isinstance(x, sizes.MUTABLE) and self._of_threads.uses_container(x, name)
        if id(x) not in self._paths_of_large:
            if is_shared or path in self._as_large:
                is_large = id(x) not in self._seen and sizes.can_be_copied(x)
            else:
                is_large = sizes.is_large(x) and not sizes.has_large_values(x)
            if not is_large:
                return False
            self.large[path] = x
            self.shapes[path] = "large"
            self._paths_of_large[id(x)] = path
            if is_shared:
                self.shared[path] = x
            if place and place[0] in self._owners:
                self._large_attributes[path] = place
        else:
            self._found_again.add(self._paths_of_large[id(x)])
        if place:
            self.places.setdefault(self._paths_of_large[id(x)], []).append(place)
        return True

    @property
    def names(self) -> set[str]:
        """Has the attributes and global variables that the script's code which was found names."""
        return self._names | self._variables

    def names_any(self, *attributes: str) -> bool:
        """Returns whether the script's code that was found names one of these `attributes`."""
        return not self._names.isdisjoint(attributes)

    def has_unknown_library(self) -> bool:
        """Returns whether the code names a library that the search skips, such as SciPy."""
        homes = {str(getattr(x, "__module__", "")) for x in self._visited} | self._libraries
        others = (x for x in homes if _packages.package_of(x) not in _KNOWN_LIBRARIES)
        return any(x in sys.modules and not self._is_of_script(x) for x in others)

    def may_call(self, functions: Set[str]) -> bool:
        """Returns whether a call of the script's code, or any module's `forward`, names one."""
        forwards = (script_code.names_in_forward(kind) for kind in self._module_classes)
        return not all(map(functions.isdisjoint, (self._names_in_calls, *forwards)))

    def wait_for_threads(self) -> None:
        """Waits for the work that the model has given to its thread pools."""
        values = [x for machine in self._machines for x in list(vars(machine).values())]
        values += [x for each in values for _, x in items_of(each)]
        futures = [x for x in values if isinstance(x, concurrent.futures.Future)]
        concurrent.futures.wait(futures, _WAIT_SECONDS)

    def resting_weights(self) -> dict[str, Tensor]:
        """Returns the weights that only the model's own code would write to during a pass."""
        if self._machines or len({p.device for p in self.weights.values()}) > 1:  # it swaps blocks
            return {}
        return {path: p for path, p in self.weights.items() if _is_plain_weight(p)}

    def _add_sharded_weights(self, module: nn.Module) -> None:
        """Adds the sharded weights of FSDP2, which a module does not show while it is gathered."""
        for position, entry in enumerate(compat.fsdp_parameters(module)):
            self._add_weight(f"number {position} of FSDP2", entry.sharded)
            self._seen.update(entry.ids)

    def _add_weights(self, prefix: str, module: nn.Module) -> None:
        for name, p in compat.parameters_of(module).items():
            if p is not None and id(p) not in self._seen and not fsdp1.is_managed(p):
                path = self.links.first[id(p)] = f"{prefix}.{name}".lstrip(".")
                self._add_weight(path, p)
            elif id(p) in self.links.first:
                self._add_link(f"{prefix}.{name}".lstrip("."), id(p))
        for i, shard in enumerate(fsdp1.shards_of(module) if fsdp1.is_unit(module) else ()):
            if id(shard) not in self._seen:
                self._add_weight(f"{prefix}.shard {i}".lstrip("."), shard)

    def _add_link(self, path: str, key: int) -> None:
        """Notes a further name of a submodule or a weight."""
        self.links.further[path] = key
        self.uses.add_name(path, path.rpartition(".")[2])

    def _add_weight(self, path: str, p: Tensor) -> None:
        self._seen.add(id(p))
        if not hasattr(p, "ds_id"):  # of ZeRO-3
            self.weights[path] = p
        self._unentered_weights[f"{path}{OF_WEIGHT}"] = p

    def _add_attributes_of_weights(self) -> None:
        """Adds the scalars among them, and the other values that the code found so far names.

        Optimizers keep gradients and statistics there too, which would be costly to lend. ZeRO and
        FSDP1 even keep this rank's own state there, and their passes change that.
        """
        weights, self._unentered_weights = self._unentered_weights, {}
        names = {name for name in self._names_in_calls if not name.startswith(_STATE_OF_ZERO)}
        for path, p in weights.items():
            table: Any = vars(p)
            if _has_data_in_attributes(p):
                table = contents.NamesAmong(p, names & self._names_of_script)
            elif not table.keys().isdisjoint(_MARKS_OF_SHARDING):
                table = contents.NamesAmong(p, names)
            values = contents.read(table).items()
            lent = {k: x for k, x in values if k in names or type(x) in SCALARS}
            self._add_table(path, table, lent, 0)

    def _add_modules(self, prefix: str, root: nn.Module) -> None:
        # A module and its twin are one (calls/twins.py).
        further: list[tuple[str, nn.Module]] = []
        named = tree.named_modules(root, prefix, further)
        found = {path: x for path, x in named if id(vars(x)) not in self._seen_modules}
        self._seen_modules.update(map(id, map(vars, found.values())))
        self._seen.update(map(id, found.values()))
        self.modules += found.values()
        self.links.first.update(zip(map(id, map(vars, found.values())), found, strict=True))
        for path, module in further + [x for x in named if x[0] not in found]:
            self._add_link(path, id(vars(module)))
        self._objects_left += _OBJECTS_PER_MODULE * len(found)
        for path, module in found.items():
            self._add_weights(path, module)
            attributes = vars(module)
            table = _attributes_of(module)
            own = {
                name: x
                for name, x in contents.read(table).items()
                if name not in _OF_PYTORCH and not name.startswith(LASTING)
            }
            if table is attributes or getattr(table, "names", ()) is None:  # It has all of them.
                self._owners[path] = type(module)
            self._add_table(path, table, own, 0)
            buffers = compat.buffers_of(module)
            self._add_table(f"{path} buffers", buffers, dict(buffers.items()), 0)
            for name in HOOK_TABLES:
                if hooks := attributes.get(name):  # their keys differ between the ranks
                    self.objects[f"{path}.{name}"] = hooks
                    self.hook_counts[f"{path}.{name}"] = len(hooks)
                    self._push(f"{path}.{name}", named_hooks(list(hooks.values())), 0)
                elif hooks is not None and name.endswith("hooks"):
                    self.without_hooks[f"{path}.{name}"] = hooks
            if type(module) not in self._module_classes:
                self._module_classes.add(type(module))
                self._packages.add(_packages.package_of(type(module).__module__))
            self._add_class(type(module))

    def _add_table(self, path: str, table: Any, values: dict[Any, Any], depth: int) -> None:
        """Adds the `values` of a dict, or the attributes of an object.

        Only the attributes of the objects that all ranks have can be lent one by one. So the ranks
        compare the `shapes` of containers with objects, and lend a differing one as a large one.
        """
        self.objects[path] = table
        scalars = self.scalars.setdefault(path, {})
        for position, (key, x) in enumerate(values.items()):
            if type(key) not in SCALARS:
                self._pending.append((f"{path}[{position}]", x, depth + 1))
            elif type(x) in SCALARS:
                scalars[key] = x
            elif is_flat(x) and not (self._as_large or self._of_threads.may_use_containers):
                self.data[path, key] = x  # What the branches below would do, in far less time
                if id(x) not in self._seen:
                    self._seen.add(id(x))
                    self.objects[f"{path}.{key}"] = x
            elif self._add_if_large(f"{path}.{key}", x, (path, key)):
                continue
            elif _can_be_sent(x) and not is_parent(f"{path}.{key}", self._as_large):
                self._add_data(path, key, x)
            elif type(x) is Tensor and is_data(x):
                self.unsent[f"{path}.{key}"] = x
            else:
                self._add_other(path, table, key, x, depth)

    def _add_other(self, path: str, table: Any, key: object, x: object, depth: int) -> None:
        """Adds a value of a table that cannot be sent, and so is entered."""
        if sizes.can_be_copied(x):
            self.shapes[f"{path}.{key}"] = _shape_of(x)
        has_names = isinstance(table, Names) or path in self._owners
        if has_names and path not in self._of_libraries:
            self.uses.add_name(f"{path}.{key}", key)
        self._pending.append((f"{path}.{key}", x, depth + 1))

    def _add_data(self, path: str, key: object, x: object) -> None:
        if not is_mutable(x):
            self.scalars[path][key] = x
            return
        self.data[path, key] = x
        for inner_path, inner in mutables_in(f"{path}.{key}", x):
            if id(inner) not in self._seen:
                self._seen.add(id(inner))
                self.objects[inner_path] = inner

    def _push(self, path: str, items: Iterable[tuple[object, Any]], depth: int) -> None:
        self._pending.extend(
            (f"{path}.{key}", x, depth) for key, x in items if type(x) not in SCALARS
        )

    def _visit(self, path: str, x: Any, depth: int) -> None:
        kind: Any = type(x)
        self.uses.paths[id(x)].append(path)
        if issubclass(kind, nn.Module | nn.Parameter):
            key = id(vars(x)) if issubclass(kind, nn.Module) else id(x)
            if key in self.links.first:
                self.links.further[path] = key
        if id(x) in self._seen:
            return
        if issubclass(kind, nn.Module):
            self._add_modules(path, x)
            return
        if issubclass(kind, type):
            self._add_class(x)
            return
        if issubclass(kind, Tensor | np.ndarray):
            self._add_loose(path, x)
            return
        if self._add_if_large(path, x):
            return
        if depth > DEPTH_MAX or not self._objects_left:
            text = f"it refers to too many objects to save, such as {shown(path)[:200]}"
            self.obstacle = self.obstacle or text
            return
        self._objects_left -= 1
        self._enter(path, x, depth)

    def _add_loose(self, path: str, x: Any) -> None:
        if type(x) is nn.Parameter and id(x) not in self.links.first:
            self.links.first[id(x)] = path
            self._lone_weights[path] = x
        elif type(x) in (Tensor, np.ndarray) and _can_be_sent(x):
            self._seen.add(id(x))
            self.objects[path] = x
            self.loose.append(path)

    def _enter(self, path: str, x: Any, depth: int) -> None:
        kind: Any = type(x)
        self._seen.add(id(x))
        self._visited.append(x if kind in _NAMED_FUNCTIONS else kind)
        if depth <= _OUTLET_DEPTH_MAX:
            self.outlet = self.outlet or _describe_outlet(path, x)
        if issubclass(kind, _QUEUES):
            self._queues.append(path)
        elif unsaved.is_file(x) or unsaved.cannot_be_saved(x):
            self._unsaved.append((path, x))
        elif objects.is_function(x):
            self._add_function(path, x)
        elif issubclass(kind, contents.GENERATORS):
            self._add_generator(path, x)
        elif issubclass(kind, CONTAINERS):
            self._add_container(path, x, depth)
        elif kind is types.ModuleType:
            if self._is_of_script(x.__name__):
                self._restricted(x.__name__, x)
            else:
                self._libraries.add(x.__name__)
        elif kind is threading.local or objects.has_only_attributes(kind):
            self._add_object(path, x, depth)
        elif objects.may_hold_state(kind):
            self._add_referents(path, x, depth)

    def _add_generator(self, path: str, x: object) -> None:
        """A turn lends a global one as a stream. See turns/other_draws.py."""
        if any(x is each for each in streams.hidden_generators()):
            self.global_generators.add(id(x))
        else:
            self.objects[path] = x

    def _add_referents(self, path: str, x: Any, depth: int) -> None:
        """Enters a native object, such as the method `taken.append` or a writer of `csv`."""
        kind: Any = type(x)
        if kind is types.BuiltinMethodType:
            self._names_in_calls.add(x.__name__)  # The code may know it by another name.
        if has_dict(x) and objects.is_plain(kind):
            self._add_object(path, x, depth)
            return
        values = gc.get_referents(x)
        self._push(path, enumerate(x for x in values if not isinstance(x, type)), depth + 1)

    def _add_container(self, path: str, x: Any, depth: int) -> None:
        if isinstance(x, dict):
            self._add_table(path, x, contents.read(x), depth)
            return
        if not isinstance(x, tuple | frozenset):
            self.objects[path] = x
        if not isinstance(x, set | frozenset):
            self._push(path, items_of(x), depth + 1)

    def _add_object(self, path: str, x: object, depth: int) -> None:
        attributes = dict(vars(x)) if has_dict(x) else {}
        slots = contents.SlotNames(x)
        if any(isinstance(value, _MACHINES) for value in (attributes | slots.read()).values()):
            self._machines.append(x)  # it follows what this rank has in its memory
            return
        package = _packages.package_of(type(x).__module__)
        if package in _packages.PROCESS_OBJECTS:  # such as Lightning's trainer
            return
        self._add_class(type(x), only_named=True)
        self.classes.add(type(x))
        is_of_script = type(x) in _NAMESPACES or self._is_of_script(type(x).__module__)
        if not is_of_script:
            self._of_libraries |= {path, f"{path}{OF_SLOTS}"}
        is_entered = is_of_script or package in sys.stdlib_module_names
        if slots.names and (is_entered or not path.startswith("function")):
            self._add_table(f"{path}{OF_SLOTS}", slots, slots.read(), depth)
        if not has_dict(x):
            return
        if not path.startswith("function") or (is_entered and not is_of_script):
            self._owners[path] = type(x)
            self._add_table(path, Names(x, None), attributes, depth)
        elif is_of_script:
            self._restricted(path, x)  # it may be the script's trainer, with all its data

    def _add_class(self, kind: type, only_named: bool = False) -> None:
        """Follows the methods of a class of the script. Any of a module's may run in a call."""
        if (kind, only_named, len(self._packages)) in self._followed:  # A package adds classes.
            return
        self._followed.add((kind, only_named, len(self._packages)))
        for base in kind.__mro__:
            if id(base) in self._seen or not self._is_of_script(base.__module__):
                continue
            self._seen.add(id(base))
            names = self._restricted(f"{base.__module__}.{base.__qualname__}", base)
            names.update(_UNNAMED_METHODS & vars(base).keys())
            if not only_named:
                names.update(name for name, x in vars(base).copy().items() if _method_of(x))

    def _add_function(self, path: str, function: Any) -> None:
        path = path if path.startswith("function") else f"function {path}"
        if isinstance(function, functools.partial):
            bound = function.func, *function.args, *function.keywords.values()
            self._push(path, enumerate(bound), 0)
            return
        if isinstance(function, types.MethodType):
            self._push(path, enumerate((function.__self__, function.__func__)), 0)
            return
        home = str(function.__globals__.get("__name__"))
        if home.startswith(("torch.distributed", "deepspeed.")):
            return
        variables, attributes, assigned, on_self, _ = script_code.names_in(function.__code__)
        cells = list(zip(function.__code__.co_freevars, function.__closure__ or (), strict=True))
        if not self._is_of_script(home):  # a decorator leads to the script's function
            values = (x for _, cell in cells for x in contents.read(cell).values())
            self._push(path, enumerate(filter(callable, values)), 0)
            return
        self.uses.functions.append(function)
        self._names |= attributes
        self._variables |= variables
        if function.__name__ != "__init__":
            self._names_in_calls |= attributes
            self._assigned.update(("", name) for name in assigned)
            class_name = function.__qualname__.rpartition(".")[0]
            self._assigned.update((class_name, name) for name in on_self)
            if script_code.is_of_script(home):
                self._names_of_script |= attributes
        if variables and vars(sys.modules.get(home, sys)) is function.__globals__:
            self._restricted(home, sys.modules[home]).update(variables)
        defaults = *(function.__defaults__ or ()), *(function.__kwdefaults__ or {}).values()
        self._push(path, enumerate(defaults), 0)
        for name, cell in cells:
            if id(cell) not in self._seen and name != "__class__":
                self._seen.add(id(cell))
                self._add_table(f"{path}.{name}", cell, contents.read(cell), 0)

    def _is_of_script(self, module_name: str) -> bool:
        return script_code.is_of_script(module_name, self._packages)

    def _restricted(self, path: str, owner: object) -> set[str]:
        """Adds a table with only those attributes of `owner` that the code names."""
        if id(owner) not in self._tables:
            path = path if path.startswith("function") else f"function {path}"
            while path in self.objects:  # two classes may have one name
                path += "'"
            table = Names(owner, [])
            self.objects[path] = table
            self._tables[id(owner)] = path, table, set()
        return self._tables[id(owner)][2]

    def _named_attributes(self, table: Names) -> set[str]:
        """Returns the attributes of the table's owner that any code found so far names.

        A Python module has none unless the code refers to it, since the `data` of `self.data` is
        not a global variable of the same file.
        """
        is_only_home = (
            isinstance(table.owner, types.ModuleType) and id(table.owner) not in self._seen
        )
        return set() if is_only_home else self._names & vars(table.owner).keys()

    def _add_names(self, path: str, table: Names, names: set[str]) -> None:
        known = list(table.names or ())
        new = sorted(name for name in names.difference(known) if name != "__dict__")
        table.names = known + new
        values = Names(table.owner, new).read()
        methods = {name: _method_of(x) or x for name, x in values.items()}
        self._add_table(path, table, methods, 0)


def used_by_thread(path: str) -> str:
    return f"both the model and another thread use {shown(path)}"


def _shape_of(x: Any) -> object:
    """Returns the length of `x`, or the keys of the values that a table cannot lend."""
    if not isinstance(x, dict):
        return len(x)
    named = {k: y for k, y in contents.read(x).items() if type(k) in SCALARS}
    keys = [k for k, y in named.items() if not (is_scalar(y) or isinstance(y, _DATA))]
    return keys, len(x) - len(named)


def _is_plain_weight(p: Tensor) -> bool:
    return type(p) is nn.Parameter and not (p.is_meta or fsdp1.is_managed(p))


def _has_data_in_attributes(p: Tensor) -> bool:
    """Returns True for a quantized weight, whose library keeps its scales there."""
    is_plain = type(p) is nn.Parameter or hasattr(p, "device_mesh")
    return not is_plain and (is_wrapper(p) or not p.requires_grad)


def _attributes_of(module: nn.Module) -> dict[str, Any] | Names:
    """Returns the attributes of `module`, without those that FSDP1 keeps for this rank."""
    if fsdp1.is_unit(module):
        return Names(module, ["training"])
    views = fsdp1.names_of_views(module)
    return contents.AllNamesBut(module, views) if views else vars(module)


def _describe_outlet(path: str, x: Any) -> str | None:
    if unsaved.is_standard_stream(x):
        return None  # a call that prints takes turns too
    kind = type(x)
    is_file = issubclass(kind, io.IOBase) and not x.closed and x.writable()
    if is_file or "tensorboard" in str(kind.__module__):
        return f"{kind.__name__} ({path.lstrip('.')})"
    return None


def _can_be_sent(x: Any) -> bool:
    if isinstance(x, Tensor | np.ndarray):
        return is_data(x) and (isinstance(x, SentLate) or x.nbytes <= SENT_BYTES)
    if isinstance(x, CONTAINERS):
        return not (sizes.has_large_values(x) and sizes.can_be_copied(x)) and is_data(x)
    return not callable(x) and is_data(x)


def _method_of(x: Any) -> Any:
    """Returns the function of a method or a property, or None."""
    if isinstance(x, staticmethod | classmethod):
        return x.__func__
    if isinstance(x, property):
        return x.fget
    return x if isinstance(x, types.FunctionType) else None
