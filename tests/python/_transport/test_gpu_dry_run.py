"""tests/bench/dry-run and its count of memory, at sizes that can be calculated by hand."""

import pytest
import simulated_gpu as gpu
import torch

pytestmark = pytest.mark.slow


@pytest.mark.thorough
def test_the_dry_run_counts_attention_and_its_exchanges():
    from dry_run import costs, report  # these need a newer PyTorch than the oldest supported
    from dry_run.models import Llama
    from dry_run.ranks import Job

    tokens, layers, heads = 16384, 10, 4
    model = Llama([[tokens]], layers, heads, kv_heads=2, mlp_width=768, vocabulary=1024)
    rows = {row["name"]: row["value"] for row in report.run("llama", "small", Job(model, 2))}

    flops = 4 * 128 * tokens**2 / 2 * heads / 2 * layers / costs.MASKED
    forward, backward = costs.ATTENTION["cudnn"]
    attention = 2 * flops / forward + 2.5 * flops / backward
    assert rows["llama, Ulysses on 2: attention"] == pytest.approx(attention, rel=0.02)
    for side in ("seqsync", "Ulysses on 2"):
        assert rows[f"llama, {side}: all-to-alls"] == 6 * layers
        parts = (rows[f"llama, {side}: {x}"] for x in ("attention", "products", "other kernels"))
        assert attention < sum(parts) < rows[f"llama, {side}: estimated step"]


def allocations():
    gpu.install()
    earlier = torch.empty(10, dtype=torch.uint8, device="cuda")
    with gpu.peak_memory() as peak:
        x = torch.zeros(100, device="cuda")
        y = torch.cat([x, x]).view(2, 100).add_(1)
        del x
    return peak.bytes, peak.sizes, gpu.live_bytes() - earlier.nbytes - y.nbytes


@pytest.mark.thorough
def test_the_peak_counts_each_allocation_once(ranks):
    assert ranks(allocations, workers=1) == [(1200, [800, 400, 10], 0)]
