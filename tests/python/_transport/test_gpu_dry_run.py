"""tests/bench/dry-run, on a small model whose figures can be calculated by hand."""

import pytest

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
