"""The memory that a rank may still allocate, on a GPU and within cgroups."""

import mock_gpu
import pytest
import torch

from seqsync.torch._split.prediction import room

GIB = 1 << 30
VERSION_1 = "memory.limit_in_bytes", "memory.usage_in_bytes", "total_inactive_file"
VERSION_2 = "memory.max", "memory.current", "inactive_file"


def write_cgroup(folder, names, limit, use, cache):
    folder.mkdir(parents=True, exist_ok=True)
    (folder / names[0]).write_text(f"{limit}\n")
    (folder / names[1]).write_text(f"{use}\n")
    (folder / "memory.stat").write_text(f"active_file 7\n{names[2]} {cache}\n")


def test_each_limit_above_a_process_counts_without_its_page_cache(tmp_path):
    write_cgroup(tmp_path / "job", VERSION_2, 1000, 900, 50)
    write_cgroup(tmp_path / "job/step", VERSION_2, "max", 300, 0)
    write_cgroup(tmp_path / "job/step/task", VERSION_2, 800, 300, 0)
    write_cgroup(tmp_path / "other", VERSION_2, 1, 0, 0)
    assert list(room.free_in_cgroups(tmp_path, "0::/job/step/task\n")) == [500, 150]


def test_a_container_has_its_own_cgroup_at_the_root(tmp_path):
    write_cgroup(tmp_path / "memory", VERSION_1, 1000, 400, 100)
    memberships = "5:cpu,cpuacct:/docker/a\n4:memory:/docker/a\n0::/\n"
    assert list(room.free_in_cgroups(tmp_path, memberships)) == [700]


def test_hidden_cgroups_set_no_limit(tmp_path):
    assert not list(room.free_in_cgroups(tmp_path, "0::/job\n"))


def rooms_on_a_gpu():
    device = torch.device("cuda", 0)
    _kept = torch.empty(2 * GIB, dtype=torch.uint8, device=device)
    torch.empty(4 * GIB, dtype=torch.uint8, device=device)  # which stays in the allocator's cache
    with mock_gpu.counting() as seen:
        assert room.free_bytes(device) == 14 * GIB
    assert not seen["syncs"]
    assert torch.cuda.max_memory_allocated() == 6 * GIB
    torch.cuda.set_per_process_memory_fraction(0.5)
    assert room.free_bytes(device) == 6 * GIB


@pytest.mark.skipif(
    not hasattr(torch.cuda, "get_per_process_memory_fraction"), reason="PyTorch hides the fraction"
)
def test_the_room_on_a_gpu_has_the_cache_and_keeps_to_the_fraction(gpus):
    gpus(rooms_on_a_gpu, workers=1, env=mock_gpu.settings(memory_mib=16 << 10, without_values=True))
