"""A compared command changes neither the Hub, nor a tracker, nor a store behind fsspec.

One server on loopback stands in for all of them. transformers uses any tracker that it can import,
so the real ones are in a folder of their own, which TRACKER_LIBRARIES names.
"""

import http.server
import json
import os
import shutil
import sys
import threading
from pathlib import Path

import pytest

from compare.commands import TORCHRUN, contents

TRAINER = Path(__file__).with_name("pushing_trainer.py")
WHOAMI = "GET", "/api/whoami-v2"


@pytest.fixture
def requests(place):
    """Returns the method and the path of each request that the server gets."""
    received = []

    class Handler(http.server.BaseHTTPRequestHandler):
        def answer(self):
            received.append((self.command, self.path))
            body = json.dumps({"name": "me"}).encode()
            self.send_response(200 if self.command in ("GET", "HEAD") else 403)
            headers = {"Content-Length": len(body), "ETag": '"1"', "X-Repo-Commit": "0" * 40}
            for name, value in headers.items():
                self.send_header(name, value)
            self.end_headers()
            self.wfile.write(b"" if self.command == "HEAD" else body)

        do_GET = do_HEAD = do_POST = do_PUT = do_PATCH = do_DELETE = answer  # noqa: N815

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        url = f"http://127.0.0.1:{server.server_port}"
        addresses = """
            URL HF_ENDPOINT WANDB_BASE_URL MLFLOW_TRACKING_URI COMET_URL_OVERRIDE CLEARML_API_HOST
            SWANLAB_API_HOST TRACKIO_SERVER_URL DVC_STUDIO_URL
        """
        place.environment |= dict.fromkeys(addresses.split(), url)
        place.environment |= {"HF_HOME": str(place.folder / "hf"), "HF_TOKEN": "of-a-test"}
        place.environment |= {"HF_HUB_DISABLE_TELEMETRY": "1", "HF_HUB_OFFLINE": "0"}
        serving = threading.Thread(target=server.serve_forever, args=(0.05,))
        serving.start()
        yield received
        server.shutdown()
        serving.join()


def writes(requests):
    return [each for each in requests if each[0] not in ("GET", "HEAD")]


@pytest.fixture
def run(start, finish, place):
    """Runs code that makes no step to its end, and returns the tool's output."""

    def run_code(code, before=(), **options):
        command = *before, sys.executable, "-c", f"{code}\nopen('done', 'w')"
        process = start(*command, **options)
        process.wait(300)
        log = "".join(x.read_text() for x in place.tmp.glob("seqsync-compare-*/*/output.txt"))
        output = finish(process, 2)
        assert (place.folder / "done").exists(), log
        return output

    return run_code


HUB = """
import huggingface_hub as hub
assert "me" in open(hub.hf_hub_download("me/base", "config.json")).read()
assert hub.create_repo("model").repo_id == "me/model"
assert hub.create_repo("us/data", repo_type="dataset").repo_type == "dataset"
hub.upload_folder(repo_id="me/model", folder_path="out", run_as_future=True).result()
hub.HfApi().upload_file(path_or_fileobj=b"new", path_in_repo="a", repo_id="me/model")
hub.create_commit("me/model", [hub.CommitOperationDelete("a")], commit_message="Delete")
hub.create_tag("me/model", tag="v1")
hub.delete_file("a", "me/model")
hub.super_squash_history("me/model")
hub.HfApi().delete_repo("me/model")
"""


@pytest.mark.oldest
@pytest.mark.parametrize("options", [[], ["--overwrite=/"]], ids=["guarded", "unguarded"])
def test_the_hub_gets_only_downloads(run, requests, out, options):
    output = run(HUB, options=options)
    assert ("GET", "/me/base/resolve/main/config.json") in requests and not writes(requests)
    assert output.count("turns off trackers, and blocks uploads to the Hugging Face Hub") == 1


STORES = """
import fsspec, os
url = os.environ["URL"] + "/last.ckpt"
with fsspec.open(url) as remote, fsspec.open("local", "wb") as local:
    local.write(remote.read())
store = fsspec.filesystem("http")
for write in (
    lambda: store.pipe(url, b"new"),
    lambda: store.put("local", url),
    lambda: store.rm(url),
    lambda: fsspec.open(url, "wb").open(),
):
    try:
        write()
    except PermissionError as error:
        assert "local output folder" in str(error)
    else:
        raise AssertionError("it has written")
"""


@pytest.mark.oldest
def test_a_store_behind_fsspec_is_read_only(run, requests, place):
    run(STORES)
    assert "me" in (place.folder / "local").read_text() and not writes(requests)


def test_neither_a_variable_nor_an_argument_turns_a_tracker_on(run, place):
    (place.folder / "wandb.py").write_text("def init(project, mode=None): return project, mode")
    (place.folder / "trackio.py").write_text("def sync(project): raise AssertionError")
    place.environment["WANDB_MODE"] = "online"
    shell = 'test $WANDB_MODE = disabled && WANDB_MODE=online MLFLOW_RUN_ID=1 "$@"'
    code = """
import os, trackio, wandb
assert os.environ["WANDB_MODE"] == "disabled" and "MLFLOW_RUN_ID" not in os.environ
assert wandb.init("mine", "online") == wandb.init("mine", mode="online") == ("mine", "disabled")
trackio.sync("mine")
"""
    run(code, before=["sh", "-c", shell, "sh"])


@pytest.fixture
def real_trackers(place):
    if not (folder := os.environ.get("TRACKER_LIBRARIES")):
        pytest.skip("TRACKER_LIBRARIES names no folder with the real trackers")
    place.environment["PYTHONPATH"] += os.pathsep + folder
    place.environment |= {
        "HOME": str(place.folder / "home"),
        "WANDB_MODE": "online",
        "WANDB_RUN_ID": "mine",
        "WANDB_RESUME": "must",
        "WANDB_LOG_MODEL": "checkpoint",
        "MLFLOW_RUN_ID": "mine",
        "COMET_API_KEY": "of-a-test",
        "DVC_STUDIO_TOKEN": "of-a-test",
        # The libraries' own telemetry would go to other hosts.
        "DO_NOT_TRACK": "true",
        "DVC_NO_ANALYTICS": "1",
        "WANDB_ERROR_REPORTING": "false",
        "COMET_ERROR_TRACKING_ENABLE": "0",
    }


def compare_trainer(start, finish, place, *trackers):
    place.environment |= {"SEQSYNC_SPLIT_ABOVE": "0", "ACCELERATE_USE_CPU": "true"}
    script = shutil.copy(TRAINER, place.folder)  # ClearML would scan this whole repository.
    return finish(start(*TORCHRUN, script, *trackers), 0)


@pytest.mark.slow
@pytest.mark.oldest
@pytest.mark.prerelease
def test_a_trainer_that_pushes_gets_its_verdict(start, finish, place, requests):
    """Trainer would raise an error for Azure ML, which is not installed."""
    assert "SAME" in compare_trainer(start, finish, place, "azure_ml")
    assert (place.folder / "out/checkpoint-3").exists() and not writes(requests)


@pytest.mark.slow
@pytest.mark.prerelease
def test_a_trainer_with_real_trackers_gets_its_verdict(
    start, finish, place, requests, real_trackers
):
    """Trainer's callback fails with SwanLab 0.10, with or without seqsync."""
    trackers = "wandb mlflow comet_ml clearml trackio dvclive tensorboard".split()
    assert "SAME" in compare_trainer(start, finish, place, *trackers)
    assert set(requests) <= {WHOAMI}


CALLS_OF_TRACKERS = {
    "aim": "aim.Run('mine', repo='out').track(1, 'loss')",
    "clearml": "clearml.Task.set_offline(False); task = clearml.Task.init('p', 't', "
    "continue_last_task=True); task.get_logger().report_scalar('loss', 'a', 1, 1)",
    "comet_ml": "comet_ml.start(online=True, mode='get', experiment_key='a' * 32).log_text('x')"
    "; comet_ml.ExistingExperiment(previous_experiment='a' * 32).log_metric('loss', 1)",
    "dvclive": "x = dvclive.Live('out', resume=True); x.log_metric('loss', 1); x.end()",
    "mlflow": "mlflow.set_tracking_uri(URL); mlflow.set_experiment('p'); mlflow.log_metric('x', 1)"
    "; mlflow.MlflowClient(URL, URL).create_registered_model('m')",
    "neptune": "neptune.init_run('P-1', project='me/p', mode='async')['loss'].append(1)",
    "neptune_scale": "neptune_scale.Run(project='me/p', mode='async').log_metrics({'x': 1}, 1)",
    "swanlab": "swanlab.init(mode='online', id='mine', resume='must').log({'loss': 1})",
    "tensorboardX": "tensorboardX.SummaryWriter('out').add_scalar('loss', 1)",
    "torch.utils.tensorboard": "torch.utils.tensorboard.SummaryWriter('out').add_scalar('x', 1)",
    "trackio": "trackio.init('p', space_id='me/p', resume='must').log({'loss': 1})",
    "wandb": "wandb.login(); wandb.init(mode='online', id='mine', resume='must').log({'loss': 1})",
}


@pytest.mark.prerelease
@pytest.mark.parametrize("module", CALLS_OF_TRACKERS)
def test_a_real_tracker_logs_nowhere(run, requests, real_trackers, out, module):
    before = contents(out)
    run(f"import os, {module}; URL = os.environ['URL']; {CALLS_OF_TRACKERS[module]}")
    assert set(requests) <= {WHOAMI} and contents(out) == before
