"""The batch script of docs/guide/launching.md survives faults under a real Slurm.

Under srun and torchrun, with SEQSYNC_SPLIT=2 and auto, it kills ranks, requeues jobs and restarts
daemons. One more job uses mpirun. Each job must keep its validation split, and end with the weights
of the plain run.

Each node has one rank, so every split call crosses the network. train.py saves after every second
step. A fault before step 3 therefore resumes at step 2.
"""

import json
import re
import shutil
import time

import pytest
import torch
from support.processes import until

from slurm.cluster import HERE, NODES, TMPDIR, running_cluster

pytestmark = [pytest.mark.slow, pytest.mark.prerelease]

GUIDE = HERE.parents[2] / "docs/guide/launching.md"
TORCHRUN = "torchrun --nnodes $SLURM_NNODES"
RANKS = range(len(NODES))
ACTIVE = "PENDING", "CONFIGURING", "RUNNING", "COMPLETING"
SHORT_TOKENS = 200
TWO = {"SEQSYNC_SPLIT": 2}
# Without a limit, all calls of so small a model would fit whole.
AUTO = {"SEQSYNC_SPLIT": "auto", "SEQSYNC_SPLIT_ABOVE": SHORT_TOKENS}


def block_of_guide(text):
    blocks = re.findall(r"^```sh\n(.*?)^```$", GUIDE.read_text(), re.M | re.S)
    matches = [block for block in blocks if text in block]
    assert len(matches) == 1, f"{GUIDE} must have one sample with {text!r}"
    return matches[0]


def batch_script(launcher=None):
    """The guide's script. The sample of another launcher replaces its last line."""
    lines = block_of_guide("#SBATCH").splitlines(keepends=True)
    if launcher:
        lines[-1] = block_of_guide(launcher)
    return "".join(lines)


class Job:
    def __init__(self, cluster, name, script, holds=(), **variables):
        """Submits train.py, which waits before each step in `holds`."""
        self.cluster, self.name = cluster, name
        self.run = cluster.first.run
        self.folder = cluster.folder / name
        self.folder.mkdir()
        shutil.copy(HERE / "train.py", self.folder)
        for file in "events.jsonl", *(f"hold-{step}" for step in holds):
            (self.folder / file).touch()
        self.submit(script, **variables)

    def submit(self, script, **variables):
        path = self.folder / "job.sh"
        path.write_text(script)
        options = "--parsable", "--ntasks-per-node=1", f"--chdir={self.folder}"
        output = f"--output={self.folder}.log", "--open-mode=append"
        self.id = int(self.run("sbatch", *options, *output, path, **variables).stdout)

    def state(self):
        time.sleep(0.5)  # Each poll starts a process.
        options = "--noheader", "--states=all", "--format=%T"
        return self.run("squeue", f"--jobs={self.id}", *options).stdout.strip()

    def events(self, kind, **wanted):
        lines = (self.folder / "events.jsonl").read_text().split("\n")[:-1]
        wanted["kind"] = kind
        return [event for event in map(json.loads, lines) if wanted.items() <= event.items()]

    def wait_for_step(self, step, times=1):
        def has_arrived():
            assert self.state() in ACTIVE, f"{self.name} has ended before step {step}"
            return len(self.events("before", step=step)) >= times * len(RANKS)

        until(has_arrived, f"step {step} of {self.name}")

    def wait_for_end(self, state="COMPLETED"):
        until(lambda: self.state() not in ACTIVE, f"the end of {self.name}")
        assert self.state() == state

    def release(self, step):
        (self.folder / f"hold-{step}").unlink()

    def kill_rank(self, node):
        node.run("kill", "-KILL", self.events("start", node=node.name)[-1]["pid"])

    def restart_service(self, node, step):
        """The ranks are released into `step` while the daemon is away."""
        self.wait_for_step(step)
        assert not private_folders(self.cluster)
        node.stop_service()
        self.release(step)
        node.start_service()

    def requeue(self):
        self.run("scontrol", "requeuehold", self.id)
        until(lambda: self.state() == "PENDING", f"the requeue of {self.name}")

    def start_again(self):
        """Skips Slurm's delay of two minutes. A node refuses a job in the second that it ended."""
        ended = int(time.time())
        until(lambda: int(time.time()) > ended, "the next second")
        self.run("scontrol", "update", f"JobId={self.id}", "StartTime=now")
        self.run("scontrol", "release", self.id)

    def weights(self):
        return [torch.load(self.folder / f"weights-{rank}.pt") for rank in RANKS]


def private_folders(cluster):
    return [x for node in cluster.nodes for x in node.path(TMPDIR).glob("seqsync-*") if x.is_dir()]


def check(job, plain):
    """The job has resumed once, split each long call, and computed the numbers of `plain`."""
    job.wait_for_end()
    for node in NODES:
        assert [event["step"] for event in job.events("start", node=node)] == [0, 2]
    torch.testing.assert_close(job.weights(), plain.weights())
    assert len(job.events("validation")) == len(plain.events("validation")) > 0
    for event in job.events("training") + job.events("validation"):
        (expected,) = plain.events(event["kind"], step=event["step"], rank=event["rank"])
        assert event["loss"] == pytest.approx(expected["loss"], rel=1e-5), event
        if event["tokens"] > SHORT_TOKENS:
            assert event["query_type"] == "Sharded", event
    until(lambda: not private_folders(job.cluster), "the removal of the private daemons' folders")


def srun_with_final_sigkill(cluster, plain):
    job = Job(cluster, "srun-2", batch_script(), [3], IGNORE_SIGTERM=1, **TWO)
    job.wait_for_step(3)
    job.requeue()
    assert private_folders(cluster), "SIGKILL has left nothing for the next run to remove"
    job.release(3)
    job.start_again()
    check(job, plain)


def torchrun_with_killed_rank(cluster, plain):
    """torchrun keeps its store here, as it does by default. Gloo connects late, or it could read
    the addresses of the first attempt."""
    script = batch_script(TORCHRUN).replace("TCP_STORE=1", "TCP_STORE=0")
    job = Job(cluster, "torchrun-2", script, [3], TORCH_GLOO_LAZY_INIT=1, **TWO)
    job.wait_for_step(3)
    job.kill_rank(cluster.nodes[1])
    job.wait_for_step(3, times=2)
    job.release(3)
    check(job, plain)
    assert {event["restarts"] for event in job.events("start", step=2)} == {"0", "1"}


def srun_with_killed_rank_and_then_mpirun(cluster, plain):
    job = Job(cluster, "srun-auto", batch_script(), [1, 3], **AUTO)
    job.restart_service(cluster.nodes[1], 1)
    job.wait_for_step(3)
    job.kill_rank(cluster.nodes[1])
    job.release(3)
    job.wait_for_end("FAILED")
    job.submit(batch_script("mpirun"), **TWO)
    check(job, plain)


def torchrun_with_requeue(cluster, plain):
    job = Job(cluster, "torchrun-auto", batch_script(TORCHRUN), [1, 3], **AUTO)
    job.restart_service(cluster.first, 1)
    job.wait_for_step(3)
    job.requeue()
    job.release(3)
    job.start_again()
    check(job, plain)


@pytest.fixture
def cluster(tmp_path):
    try:
        with running_cluster(tmp_path) as cluster:
            yield cluster
    finally:  # pytest shows this after a failure.
        for log in sorted(tmp_path.glob("*.log")):
            print(f"== {log}", *log.read_text(errors="replace").splitlines()[-60:], sep="\n")


def test_jobs_stay_split_and_end_with_the_plain_weights(cluster):
    plain = Job(cluster, "plain", batch_script())
    plain.wait_for_end()

    srun_with_final_sigkill(cluster, plain)
    torchrun_with_killed_rank(cluster, plain)

    cluster.start_services()
    srun_with_killed_rank_and_then_mpirun(cluster, plain)
    torchrun_with_requeue(cluster, plain)
