"""Keeps a run from logging to an experiment tracker, or resuming one of its runs.

Each library is turned off by its own switch, or else logs to the folder of the run. So a script
can still call it. A script's arguments would override the variables, so they are replaced too.
"""

from __future__ import annotations

import functools
import inspect
import os
from collections.abc import Callable, MutableMapping
from pathlib import Path
from typing import Any

from seqsync import _patches
from seqsync._patching import after_import

# These name the user's runs and servers, or have Trainer copy each checkpoint to a tracker.
_REMOVED_VARIABLES = """
    CLEARML_TASK_ID COMET_EXPERIMENT_KEY COMET_START_MODE MLFLOW_EXPERIMENT_ID MLFLOW_RUN_ID
    MLFLOW_TRACE_STORE_URI TRACKIO_BUCKET_ID TRACKIO_DATASET_ID TRACKIO_SERVER_URL TRACKIO_SPACE_ID
    TRACKIO_WEBHOOK_URL COMET_LOG_ASSETS HF_DVCLIVE_LOG_MODEL HF_MLFLOW_LOG_ARTIFACTS
    WANDB_LOG_MODEL
""".split()
# The names of Trainer's callbacks for the trackers that are handled here begin with these.
_CALLBACKS = tuple("ClearML Comet DVCLive MLflow Neptune SwanLab TensorBoard Trackio Wandb".split())


def set_variables(environment: MutableMapping[str, str], folder: Path) -> None:
    for name in _REMOVED_VARIABLES:
        environment.pop(name, None)
    environment.update(
        CLEARML_LOG_MODEL="FALSE",  # Trainer would upload checkpoints, which fails offline
        CLEARML_OFFLINE_MODE="1",
        COMET_AUTO_LOG_DISABLE="1",
        COMET_OFFLINE_DIRECTORY=str(folder / "comet"),
        COMET_START_ONLINE="0",
        DVCLIVE_TEST="1",  # leaves the DVC repository alone
        DVC_STUDIO_OFFLINE="1",
        MLFLOW_ALLOW_FILE_STORE="true",  # mlflow-skinny has no other local store
        MLFLOW_REGISTRY_URI=(folder / "mlflow").as_uri(),
        MLFLOW_TRACKING_URI=(folder / "mlflow").as_uri(),
        NEPTUNE_MODE="debug",
        SWANLAB_MODE="disabled",
        TRACKIO_DIR=str(folder / "trackio"),
        WANDB_MODE="disabled",
    )


def _arguments(folder: Path) -> dict[str, dict[str, object]]:
    """Returns, by package, the arguments for the functions of `_patches.tracker_arguments`."""
    servers = "space_id", "server_url", "dataset_id", "bucket_id", "webhook_url"
    return {
        "aim": {"repo": str(folder / "aim"), "run_hash": None},
        "clearml": {"offline_mode": True},
        "comet_ml": {"disabled": True, "online": False, "mode": "create"},
        "dvclive": {"dir": str(folder / "dvclive"), "dvcyaml": str(folder / "dvc.yaml")},
        "mlflow": {"store_uri": (folder / "mlflow").as_uri()},
        "neptune": {"mode": "debug", "with_id": None},
        "neptune_scale": {"mode": "disabled"},
        "swanlab": {"mode": "disabled", "resume": None, "id": None},
        "tensorboardX": {"logdir": str(folder / "tensorboard")},
        "torch": {"log_dir": str(folder / "tensorboard")},
        "trackio": {"resume": "never", **dict.fromkeys(servers)},
        "wandb": {"mode": "disabled"},
    }


def turn_off(folder: Path) -> None:
    set_variables(os.environ, folder)  # again, since a shell script may have changed them
    _patches.tracker_arguments.wrap(functools.partial(_call_with_own_arguments, folder))
    _patches.tracker_uploads.wrap(lambda *args, **kwargs: None)
    _patches.tracker_callbacks.wrap(_handled_callbacks)
    after_import("clearml.task", lambda module: module.Task.set_offline(True))


def _call_with_own_arguments(
    folder: Path, original: Callable[..., Any], /, *args: Any, **kwargs: Any
) -> Any:
    set_variables(os.environ, folder)  # and so may the script
    signature = inspect.signature(original)
    call = signature.bind(*args, **kwargs)
    if not call.arguments.get("read_only"):  # of Aim
        own = _arguments(folder)[original.__module__.partition(".")[0]]
        call.arguments.update({name: own[name] for name in own if name in signature.parameters})
    return original(*call.args, **call.kwargs)


def _handled_callbacks(original: Callable[..., list[type]], /, *args: Any, **kwargs: Any) -> Any:
    return [each for each in original(*args, **kwargs) if each.__name__.startswith(_CALLBACKS)]
