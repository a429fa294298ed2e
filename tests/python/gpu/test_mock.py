"""The mock GPUs without seqsync: plain PyTorch is right there, and planted faults are found."""

import copy
import os
import subprocess
import sys
from pathlib import Path

import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import fully_shard, process_group
from support.parity import assert_close, gradient
from support.versions import needs
from torch import nn

pytestmark = [pytest.mark.slow, pytest.mark.oldest, pytest.mark.needs_mock("a test of themselves")]


def data_parallel(folder):
    process_group("nccl", folder)
    layers = nn.Conv1d(4, 4, 3, padding=1), nn.Linear(16, 32), nn.LayerNorm(32), nn.GELU()
    reference = nn.Sequential(*layers, nn.RMSNorm(32), nn.Linear(32, 4))
    models = [
        wrap(copy.deepcopy(reference).cuda())
        for wrap in (nn.parallel.DistributedDataParallel, fully_shard)
    ]
    x = torch.randn(dist.get_world_size(), 3, 4, 16)
    reference(x.flatten(0, 1)).square().mean().backward()
    for model in models:
        model(x[dist.get_rank()].cuda()).square().mean().backward()
        for actual, expected in zip(model.parameters(), reference.parameters(), strict=True):
            grad = actual.grad.full_tensor() if hasattr(actual, "full_tensor") else actual.grad
            assert_close(grad.cpu(), expected.grad)

    for dtype in (torch.float16, torch.bfloat16, torch.float64, torch.int32, torch.int64):
        parts = torch.randn(2, 500) * torch.logspace(-9, 4, 500)
        parts = parts.to(dtype) * (2**40 + 1 if dtype == torch.int64 else 1)
        dist.all_reduce(total := parts[dist.get_rank()].cuda())
        assert total.cpu().equal(parts[0] + parts[1]), dtype


@pytest.mark.prerelease
def test_ddp_and_fsdp2_have_the_gradients_of_one_process(gpus, tmp_path):
    gpus(data_parallel, tmp_path)


def operators_without_a_cpu_kernel():
    reference = nn.Sequential(nn.BatchNorm1d(4), nn.RMSNorm(16))
    model = copy.deepcopy(reference).cuda()
    x = torch.randn(3, 4, 16)
    for module, operand in ((model, x.cuda()), (reference, x)):
        module(operand).exp().sum().backward()
    assert_close(gradient(model).cpu(), gradient(reference))
    assert_close(model[0].running_var.cpu(), reference[0].running_var)
    assert_close(torch.fft.rfft(x.cuda()).abs().cpu(), torch.fft.rfft(x).abs())
    image, grid = x[None].requires_grad_(), torch.rand(1, 5, 5, 2)
    results = []
    for device in "cuda", "cpu":
        y = nn.functional.grid_sample(image.to(device), grid.to(device), align_corners=True)
        results.append(torch.autograd.grad(y.square().sum(), image)[0])
    assert_close(*results)


@pytest.mark.prerelease
def test_norms_and_transforms_have_the_values_of_the_cpu(gpus):
    gpus(operators_without_a_cpu_kernel, workers=1)


def operators_outside_aten():
    def results(device):
        x = torch.arange(24.0, device=device)
        joined = x.new_empty(2, 24)
        torch.ops.fsdp.chunk_cat_mixed_dtype([x.bfloat16(), x / 3], 0, 2, out=joined)
        parts = [x.new_empty(8), x.new_empty(16)]
        torch.ops.fsdp._all_gather_copy_out_(parts, x, [4, 8], [2, 2], 2)
        rounded = torch.ops.quantization._FloatToBfloat16Quantized(x.view(4, 6))
        return joined, *parts, rounded.view(torch.int16)

    for actual, expected in zip(results("cuda"), results("cpu"), strict=True):
        assert actual.cpu().equal(expected)


@needs("torch", "2.16", "FSDP2's own kernels")
def test_operators_outside_aten_have_the_values_of_the_cpu(gpus):
    gpus(operators_outside_aten, workers=1)


def memory_of_nccl(folder):
    """Returns its MiB after a collective, and after an all-to-all."""
    process_group("nccl", folder)
    x = torch.ones(2, device="cuda")
    dist.all_reduce(x)
    opened = mock_gpu.nccl_bytes()
    dist.all_to_all_single(x.clone(), x)
    connected = mock_gpu.nccl_bytes()
    with pytest.raises(torch.cuda.OutOfMemoryError):
        torch.empty(1 << 30, dtype=torch.uint8, device="cuda")
    with pytest.raises(RuntimeError, match="out of memory"):
        dist.all_reduce(x, group=dist.new_group())
    return opened >> 20, connected >> 20


@pytest.mark.parametrize("nodes, of_peer", [(1, 448), (2, 28)])
def test_a_communicator_takes_memory(gpus, tmp_path, nodes, of_peer):
    sizes = gpus(memory_of_nccl, tmp_path, nodes=nodes, env=mock_gpu.settings(memory_mib=2000))
    assert sizes == [(1024, 1024 + of_peer)] * 2


def reuse_a_block_that_another_stream_reads(records_stream):
    torch.cuda.synchronize()
    torch.cuda.empty_cache()
    side = torch.cuda.Stream()
    x = torch.ones(1 << 22, device="cuda")
    side.wait_stream(torch.cuda.current_stream())
    with torch.cuda.stream(side):
        x.sum()
    if records_stream:
        x.record_stream(side)
    del x
    torch.zeros(1 << 22, device="cuda")


def faults_of_one_rank():
    reuse_a_block_that_another_stream_reads(records_stream=True)
    with mock_gpu.planted_faults() as findings:
        reuse_a_block_that_another_stream_reads(records_stream=False)
    assert len(findings) == 1 and "is not ordered after sum" in findings[0], findings

    x = torch.ones(4, device="cuda")
    with mock_gpu.planted_faults() as findings:
        for other in (x.cpu(), x.to("cuda:7")):
            with pytest.raises(RuntimeError, match="same device"):
                x + other
    assert "a context on GPU 7" in findings[0], findings

    early = x.to("cpu", non_blocking=True)
    assert early.isnan().all()
    torch.cuda.synchronize()
    assert early.eq(1).all()
    assert torch.empty(4, device="cuda").isnan().all()

    for syncs, use in (
        (1, lambda: x.sum().item()),
        (1, lambda: x.nonzero()),
        (1, lambda: torch.ones(4).cuda()),
        (1, lambda: torch.ones(4).to("cuda", non_blocking=True)),
        (0, lambda: torch.ones(4).pin_memory().to("cuda", non_blocking=True)),
    ):
        with mock_gpu.counting() as seen:
            use()
        assert seen["syncs"] == syncs

    with pytest.raises(torch.cuda.OutOfMemoryError):
        torch.empty(81 << 30, dtype=torch.uint8, device="cuda")


def test_it_finds_races_and_mixed_devices_and_counts_waits(gpus):
    gpus(faults_of_one_rank, workers=1)


def no_wait(x):
    dist.all_reduce(x, async_op=True)
    x.add_(1)


def other_calls(x):
    if dist.get_rank():
        dist.all_reduce(x)
    else:
        dist.broadcast(x, 0)


def other_sizes(x):
    dist.all_to_all_single(x.clone(), x, [2, 2], [1, 3])


def one_gpu(x):
    dist.all_reduce(x.to("cuda:0"))


def both_send(x):
    dist.barrier()
    dist.send(x, 1 - dist.get_rank())


def crossed(x):
    """Any two of three ranks share one collective, so only all three together disagree."""
    groups = [dist.new_group([i, (i + 1) % 3]) for i in range(3)]
    own = [dist.get_rank(), (dist.get_rank() - 1) % 3]
    for i in sorted(own):
        dist.all_reduce(x, group=groups[i])
    for i in own:
        dist.all_reduce(x.clone(), group=groups[i], async_op=True)


def planted(fault, folder):
    process_group("nccl", folder)
    fault(torch.ones(4, device="cuda"))


@pytest.mark.prerelease
@pytest.mark.parametrize(
    "fault, workers, finding",
    [
        (no_wait, 2, "race: add_ .* is not ordered after NCCL's all-reduce"),
        (other_calls, 2, "the calls differ: (all-reduce .* broadcast|broadcast .* all-reduce)"),
        (other_sizes, 2, r"the calls differ: a message of \d+ bytes"),
        (one_gpu, 2, "has the same GPU|a context on GPU 0"),
        (both_send, 2, r"orders differ(. rank \d is in a message[^;]+){2}"),
        (crossed, 3, r"orders differ(. rank \d is in all-reduce[^;]+){3}"),
    ],
)
def test_it_finds_wrong_collectives(gpus, tmp_path, fault, workers, finding):
    with pytest.raises(pytest.fail.Exception, match=f"(?s)mock GPUs have found.*({finding})"):
        gpus(planted, fault, tmp_path, workers=workers)


def traits():
    """Returns the error of a product with and without TF32, a small draw and a large one."""
    a, b = torch.randn(2, 64, 64)
    errors = []
    for precision in ("high", "highest"):
        torch.set_float32_matmul_precision(precision)
        errors.append(float(((a.cuda() @ b.cuda()).cpu() - a @ b).abs().max()))
    return errors, [torch.randn(n, device="cuda")[-1].item() for n in (100, 400000)]


@pytest.mark.prerelease
def test_it_has_tf32_and_noise_that_depends_on_the_gpu(gpus):
    models = [mock_gpu.settings(capability=80), mock_gpu.settings(capability=90)]
    ((with_tf32, without), (small, large)), (_, draws) = gpus(traits, env=models)
    assert without < 1e-4 < with_tf32 < 0.1
    assert small == draws[0] and large != draws[1]


def resident_bytes():
    return int(Path("/proc/self/statm").read_text().split()[1]) * os.sysconf("SC_PAGE_SIZE")


def at_real_sizes(folder):
    process_group("nccl", folder)
    before = resident_bytes()
    weight = torch.randn(1 << 15, 1 << 15, device="cuda")
    with mock_gpu.tracing() as trace:
        dist.all_reduce(product := weight @ weight)
        dist.all_reduce(count := torch.ones(1, device="cuda"))
    assert count.item() == 2 and product[5, 5].item() == 0
    assert torch.cuda.max_memory_allocated() > 8 << 30 > 8 * (resident_bytes() - before)

    mm, large, _ = (each for each in trace.launches if each.name in ("mm", "nccl"))
    assert [x.shape for x in mm.operands] == [[1 << 15, 1 << 15]] * 3
    assert large.clock[mm.stream] >= mm.clock[mm.stream]
    assert [(x.kind, x.ranks, x.bytes) for x in large.calls] == [("all-reduce", [0, 1], 4 << 30)]
    assert (large.local_bytes, large.network_bytes) == (4 << 30, 0)


@pytest.mark.prerelease
def test_large_tensors_without_values_take_no_ram(gpus, tmp_path):
    gpus(at_real_sizes, tmp_path, env=mock_gpu.settings(without_values=True))


def long_indices():
    assert torch.arange(200_000, device="cuda")[-1].item() == 199_999
    assert torch.arange(200_001, device="cuda")[-1].item() == 0


def test_indices_have_values_up_to_a_length(gpus):
    gpus(long_indices, workers=1, env=mock_gpu.settings(without_values=True, longest_index=200_000))


def polls():
    x = torch.zeros(1, device="cuda")
    event = torch.cuda.current_stream().record_event()
    for _ in range(3):
        assert not any(event.query() for _ in range(500))
        x += 1
    assert any(event.query() for _ in range(1000))


def test_polls_are_a_wait_only_without_launches_between_them(gpus):
    gpus(polls, workers=1, env=mock_gpu.settings(lag=3600))


@pytest.mark.prerelease
def test_the_command_runs_a_script_and_fails_on_a_finding():
    script = "import torch; print(torch.ones(3, device='cuda:1').sum().item())"
    command = [sys.executable, Path(mock_gpu.__file__).with_name("run"), sys.executable]
    variables = os.environ | {"LOCAL_RANK": "0", "CUDA_VISIBLE_DEVICES": "0,1"}
    run = subprocess.run(
        [*command, "-c", script], env=variables, capture_output=True, text=True, timeout=900
    )
    assert (run.returncode, run.stdout) == (70, "3.0\n"), run.stderr
    assert "a context on GPU 1, which is another rank's" in run.stderr
