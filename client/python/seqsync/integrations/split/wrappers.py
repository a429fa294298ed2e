"""Finds the models that a script trains, where it gives them to a data-parallel framework."""

from __future__ import annotations

import sys
import threading
from collections.abc import Callable
from typing import Any

from seqsync import _extensions, _patches
from seqsync._patching import TemporaryPatch, after_import, patched
from seqsync.errors import warn
from seqsync.integrations import versions
from seqsync.integrations.split.session import SplitRun

Method = Callable[..., Any]


class _Thread(threading.local):
    is_preparing = False  # accelerate, Fabric or FSDP1 is, and may still wrap or copy the model


class Wrappers:
    """Each public method gets the original one of a framework, and takes its place."""

    def __init__(self, session: SplitRun) -> None:
        self._session = session
        self._thread = _Thread()

    def install(self) -> None:
        """Patches each framework once it is imported."""
        _patches.new_ddp.wrap(self.ddp, self.ddp_copy)
        _patches.replicate.wrap(self.replicate)
        _patches.fully_shard.wrap(self.fully_shard)
        _patches.new_fsdp1.wrap(self.fsdp1)
        _patches.new_optimizer.wrap(self.optimizer)
        _patches.new_engine.wrap(self.deepspeed)
        _patches.boost.wrap(self.colossalai)
        _patches.prepare.wrap(self.accelerate)
        _patches.fabric_setup.wrap(self.fabric)
        _patches.lightning_log.wrap(self.lightning_log)
        after_import("torch", self._patch_torch)

    def _patch_torch(self, torch: Any) -> None:
        if self._session.may_split:
            _extensions.install(torch)
            _patches.follow_saving_hooks()
        _patches.new_modules(self._session.note_module)
        _patches.compile_function.wrap(self.compile)

    def compile(self, original: Method, model: Any = None, **options: Any) -> Any:
        """Notes code that could not take a lazy output, since it forbids a break of its graph."""
        if options.get("fullgraph") and model is not None:
            home = getattr(model, "__globals__", {}).get("__name__", "")
            self._session.has_full_graphs |= not home.startswith(("torch.", "seqsync."))
        return original(model, **options)

    def _watch(self, model: object, optimizer: object = None) -> None:
        nn = sys.modules["torch.nn"]
        if isinstance(model, nn.Module) and self._is_wanted():
            from seqsync.torch._split.calls import watching

            watching.watch(model, self._session, optimizer)
            self._session.find_models()

    def _is_wanted(self) -> bool:
        return not self._thread.is_preparing and not self._session.is_off()

    def _preparing(self) -> TemporaryPatch:
        return patched(self._thread, "is_preparing", True)

    def ddp(self, original: Method, ddp: Any, *args: Any, **kwargs: Any) -> None:
        original(ddp, *args, **kwargs)
        if not self._session.is_off():
            from seqsync.torch._split.backward import ddp_group

            ddp_group.attach(ddp, self._session)
        self._watch(ddp)

    def ddp_copy(self, original: Method, ddp: Any, state: object) -> None:
        original(ddp, state)
        if not self._session.is_off():
            from seqsync.torch._split.backward import reducers

            reducers.ddp_copies.add(ddp)

    def replicate(
        self, original: Method, state: object, module: Any, *args: Any, **kwargs: Any
    ) -> None:
        original(state, module, *args, **kwargs)
        if not self._session.is_off():
            from seqsync.torch._split.calls import watching

            watching.watch_replicated(module, self._session)

    def optimizer(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """A script that averages its own gradients gives no other sign that it trains."""
        original(*args, **kwargs)
        self._session.find_models()

    def fsdp1(self, original: Method, wrapper: Any, /, *args: Any, **kwargs: Any) -> None:
        with self._preparing():  # its policy wraps the layers
            original(wrapper, *args, **kwargs)
        if self._is_wanted():
            from seqsync.torch._split.calls import watching

            watching.watch_sharded(wrapper, self._session)

    def fully_shard(
        self, original: Method, state: object, modules: Any, *args: Any, **kwargs: Any
    ) -> None:
        original(state, modules, *args, **kwargs)
        if self._is_wanted():
            from seqsync.torch._split.calls import watching

            for module in modules if isinstance(modules, tuple) else [modules]:
                watching.watch_sharded(module, self._session)

    def deepspeed(self, original: Method, engine: Any, *args: Any, **kwargs: Any) -> None:
        versions.check("deepspeed")
        original(engine, *args, **kwargs)
        if not any(base.__name__ == "PipelineEngine" for base in type(engine).__mro__):
            self._watch(engine)
        elif not self._session.is_off():
            from seqsync.torch._split.calls import finding

            self._session.find_models()
            finding.ignore(engine.module)
            reason = "DeepSpeed's pipeline engine calls the stages itself; use ZeRO in its place"
            self._session.note_whole()
            warn(f"{type(engine.module).__name__} runs unsplit, since {reason}")

    def colossalai(self, original: Method, booster: Any, *args: Any, **kwargs: Any) -> Any:
        """Its plugins for DDP and FSDP use those wrappers. Of the others, only ZeRO is known."""
        model, optimizer, *_ = boosted = original(booster, *args, **kwargs)
        if type(booster.plugin).__module__.endswith(".low_level_zero_plugin"):  # it renames itself
            self._watch(model, optimizer)
        return boosted

    def accelerate(self, original: Method, accelerator: Any, *args: Any, **kwargs: Any) -> Any:
        versions.check("accelerate")
        with self._preparing():
            prepared = original(accelerator, *args, **kwargs)
        self._session.note_accelerator(accelerator)
        for each in prepared if isinstance(prepared, tuple | list) else [prepared]:
            self._watch(each)
        return prepared

    def fabric(self, original: Method, *args: Any, **kwargs: Any) -> Any:
        with self._preparing():
            prepared = original(*args, **kwargs)
        self._watch(prepared[0] if isinstance(prepared, tuple) else prepared)
        return prepared

    def lightning_log(self, original: Method, *args: Any, **kwargs: Any) -> None:
        """A module may log inside the `forward` that its `training_step` calls."""
        versions.check(original.__module__.partition(".")[0])
        holding = sys.modules.get("seqsync.torch._split.waiting.holding")
        if not (holding and holding.rules_out_turns("self.log()", "must run once for each batch")):
            original(*args, **kwargs)
