"""Memory, traffic and step time of a narrow Llama with the vocabulary of an 8B model in proportion.

The peak memory of a worker is the growth of its private memory in a step, above weights and
gradients, plus its share of the node's shared memory.
"""

import concurrent.futures
import ctypes
import functools
import gc
import os
import re
import subprocess
import tempfile
import time
from pathlib import Path

import torch
from model_sweep import timing
from model_sweep.ranks import Ranks
from model_sweep.report import row
from result_rows import Target
from torch.nn import functional as F

import seqsync.torch
from seqsync import _library

WIDTH, TOKENS, DOCUMENT, MIB = 64, 16384, 512, 1 << 20
DEADLINE_SECONDS = 3600
M_MMAP_THRESHOLD = -3

_state = {}


def _field(name, pid="self", file="status"):
    found = re.search(rf"^{name}:\s+(\d+)", Path(f"/proc/{pid}/{file}").read_text(), re.M)
    return int(found[1]) * 1024


def reset_peak():
    """Returns the resident bytes, from which `peak_bytes` starts again."""
    gc.collect()
    ctypes.CDLL(None).malloc_trim(0)
    Path("/proc/self/clear_refs").write_text("5")
    return _field("VmRSS")


def peak_bytes():
    return _field("VmHWM")


def _join_gloo(store):
    rank = os.environ["RANK"]
    os.environ.update(LOCAL_RANK=rank, DS_ACCELERATOR="cpu")
    size = int(os.environ["WORLD_SIZE"])
    torch.distributed.init_process_group("gloo", f"file://{store}", rank=int(rank), world_size=size)


def _fsdp_2(model):
    from torch.distributed.fsdp import fully_shard

    for module in *model.model.layers, model:
        fully_shard(module)
    return model


def _zero_3(model):
    import deepspeed

    deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False  # it takes minutes to compile
    # The defaults would keep all weights of so small a model gathered.
    zero = {"stage": 3, "stage3_param_persistence_threshold": 0, "stage3_max_reuse_distance": 0}
    zero |= {"reduce_bucket_size": WIDTH**2, "stage3_prefetch_bucket_size": WIDTH**2}
    config = {"train_micro_batch_size_per_gpu": 1, "zero_optimization": zero}
    optimizer = torch.optim.AdamW(model.parameters())
    return deepspeed.initialize(model=model, optimizer=optimizer, config=config)[0]


def prepare(split, layers=2, per_rank=False, checkpoints=True, shard=None):
    ctypes.CDLL(None).mallopt(M_MMAP_THRESHOLD, 1 << 16)  # freed tensors go back to the system
    model = _state["model"] = timing.narrow_llama(layers)
    if split:
        seqsync.torch.parallelize(model, per_rank_batches=per_rank)
    if not checkpoints:
        model.gradient_checkpointing_disable()
    if shard:
        _state["model"] = {"FSDP2": _fsdp_2, "ZeRO-3": _zero_3}[shard](model)
    return os.getpid(), sum(p.nbytes for p in model.parameters())


def step(use, tokens, batch):
    """The growth of private memory, and the seconds. `tokens` may list each rank's."""
    model, rank = _state["model"], int(os.environ["RANK"])
    tokens = tokens[rank] if isinstance(tokens, list) else tokens
    ids = torch.randint(37 * WIDTH, (1, tokens), generator=torch.Generator().manual_seed(1))
    options = {"position_ids": torch.arange(tokens)[None] % DOCUMENT} if batch == "packed" else {}
    ids = ids.view(-1, DOCUMENT) if batch == "rows" else ids
    before, start = reset_peak(), time.perf_counter()
    outputs = model(ids, labels=None if use == "own" else ids, use_cache=False, **options)
    if use == "argmax":
        outputs.logits.argmax(-1)
    if use == "own":
        log_probs = outputs.logits[:, :-1].float().log_softmax(-1)
        loss = F.nll_loss(log_probs.flatten(0, 1), ids[:, 1:].flatten())
        del log_probs
    else:
        loss = outputs.loss
    del outputs
    if hasattr(model, "backward"):  # DeepSpeed's engine
        model.backward(loss)
    else:
        loss.backward()
    return peak_bytes() - before, time.perf_counter() - start


def _descendants(pid):
    for file in Path(f"/proc/{pid}/task").glob("*/children"):
        for child in file.read_text().split():
            yield from (child, *_descendants(child))


def with_shared_memory(ranks, pids, workers, *call):
    """The results of `call` on all ranks, and a worker's share of the most shared memory in it."""
    names = {pid: Path(f"/proc/{pid}/comm").read_text() for pid in _descendants(os.getpid())}
    pids = pids + [pid for pid, name in names.items() if name == "seqsyncd\n"]
    with concurrent.futures.ThreadPoolExecutor(1) as pool:
        running = pool.submit(ranks.all, *call)
        shared = 0
        while workers and not concurrent.futures.wait([running], 0.1).done:
            now = sum(_field("Pss_Shmem", pid, "smaps_rollup") for pid in pids)
            shared = max(shared, now / workers)
    return running.result(), shared


def measure(workers, use, tokens=TOKENS, batch="one", warm_up=None, **options):
    """Peak bytes of the largest worker, and seconds. 0 workers are one plain process."""
    with Ranks(workers or 1, DEADLINE_SECONDS) as ranks:
        if options.get("shard"):
            ranks.all(_join_gloo, Path(ranks.enter_context(tempfile.TemporaryDirectory()), "store"))
        pids = [pid for pid, _ in ranks.all(functools.partial(prepare, bool(workers), **options))]
        ranks.all(step, use, warm_up or tokens, batch)
        results, shared = with_shared_memory(ranks, pids, workers, step, use, tokens, batch)
        private, seconds = map(max, zip(*results, strict=True))
    total = sum(tokens) if isinstance(tokens, list) else tokens
    print(
        f"{use} loss, {workers or 'no'} workers, {total} tokens ({batch}) {options or ''}: "
        f"{private / MIB:.1f} MiB private, {shared / MIB:.1f} MiB shared",
        flush=True,
    )
    return private + shared, seconds


def formula(tokens, workers, layers):
    """That of docs/guide/long-sequences.md, for an MLP of 3.5 times the width."""
    per_token = (layers + 34) * WIDTH
    return 4 * per_token * tokens / workers


def worker_rows(plot):
    workers, mebibytes = (0, 2, 4, 8), {}
    for name, use, most in (("built-in loss", "built-in", 0.10), ("own loss", "own", 0.35)):
        peaks = mebibytes[name] = [measure(count, use)[0] / MIB for count in workers]
        ratio = peaks[workers.index(4)] / peaks[0]
        yield row(f"memory, {name}, 4 workers against one process", [ratio], "ratio", most=most)
    plot(TOKENS, workers, mebibytes)


def memory_rows():
    ratio = measure(4, "argmax")[0] / measure(0, "argmax")[0]
    yield row("memory, loss and argmax, 4 workers against one process", [ratio], "ratio", most=0.35)
    for use in ("built-in", "own"):
        ratio = measure(8, use, 8 * TOKENS, "packed")[0] / measure(1, use, TOKENS, "packed")[0]
        yield row(f"memory, {use} loss, 8 times the ranks and tokens", [ratio], "ratio", most=1.3)
    skewed = [TOKENS - 15 * 64] + [64] * 15
    ratio = measure(16, "built-in", skewed, per_rank=True)[0] / measure(16, "built-in")[0]
    target = Target(1.3, reached=1.65)
    yield row("memory, 1 long and 15 short samples against one", [ratio], "ratio", most=target)
    for layers in 2, 16:
        peak = measure(2, "built-in", 2 * TOKENS, "packed", layers=layers)[0]
        ratio = peak / formula(2 * TOKENS, 2, layers)
        name = f"memory against the formula, {layers} layers"
        yield row(name, [max(ratio, 1 / ratio)], "ratio", most=1.15)


def zero_rows():
    for checkpoints in True, False:
        run = functools.partial(measure, 2, "built-in", batch="packed", checkpoints=checkpoints)
        ratio = run(shard="ZeRO-3")[0] / run(shard="FSDP2")[0]
        name = f"memory, ZeRO-3 against FSDP2, {'with' if checkpoints else 'no'} checkpoints"
        yield row(name, [ratio], "ratio", most=1.1)


def _sent_bytes():
    """By this rank's daemon."""
    admin = Path(os.environ["SEQSYNC_SOCKET"]).with_suffix(".admin")
    command = [_library.NATIVE / "bin" / "seqctl", "--admin", admin, "metrics"]
    text = subprocess.run(command, capture_output=True, text=True, check=True).stdout
    return int(re.search(r"^seqsync_sent_bytes_total (\d+)", text, re.M)[1])


def traffic_rows():
    """An all-reduce between 2 nodes sends the gradient's size in each direction."""
    with Ranks(2, DEADLINE_SECONDS, nodes=2) as ranks:
        gradient_bytes, counts = ranks.all(prepare, True)[0][1], []
        for _ in range(3):
            ranks.all(step, "built-in", TOKENS, "packed")
            counts.append(sum(ranks.all(_sent_bytes)))
    ratio = (counts[2] - counts[1]) / (2 * gradient_bytes)
    target = Target(1.1, reached=1.04)
    yield row("bytes between 2 nodes against the gradients alone", [ratio], "ratio", most=target)


def million_rows():
    peak, seconds = measure(4, "built-in", 1 << 20, "packed", warm_up=TOKENS)
    yield row("a million tokens on 4 workers, memory of a worker", [peak / MIB], "MiB")
    yield row("a million tokens on 4 workers, step time", [seconds], "s")
    # Plain transformers would build a mask for packed documents, so it gets them as samples.
    tokens = int(peak / measure(0, "built-in", TOKENS, "rows")[0] * TOKENS) // 4096 * 4096
    while measure(0, "built-in", tokens, "rows", warm_up=DOCUMENT)[0] <= peak:
        tokens += 4096
    yield row("tokens at which one process exceeds that memory", [tokens], "tokens")
