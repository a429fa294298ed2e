"""Earlier turns keep their gradients in DDP's buckets, and the script cannot tell."""

from unittest import mock

import pytest
import torch
from support.gpus import WITHOUT_VALUES, join
from support.split.jobs import WIDTH, Net, cases, compare, compare_on_gpus, error
from support.split.variable import set_variable
from support.split.wide import Wide, added_by_a_step
from support.versions import needs
from torch import nn
from torch.nn.parallel import DistributedDataParallel

from seqsync.compare.probe.facts import update_split
from seqsync.compare.records import RankRecord
from seqsync.torch._core.gpu import allocator

pytestmark = pytest.mark.slow


def keeps_gradients(job, make=Net, **options):
    """Logs the gradients of each step only after the last, when an alias would have changed."""
    model = job.wrap(make, **options)
    kept = []
    for _ in range(3):
        x = job.batch()
        job.backward(error(model(x), x), model)
        grads = [p.grad for p in model.parameters() if p.grad is not None]
        job.log += [len({g.untyped_storage().data_ptr() for g in grads if not g.is_sparse})]
        job.log += [stride for g in grads if not g.is_sparse for stride in g.stride()]
        kept += grads
        job.step(model)
    job.log += [g.to_dense().norm().item() for g in kept]


class WithChannelsLast(Net):
    def __init__(self):
        super().__init__()
        self.mix = nn.Conv2d(4, 4, (1, 3), padding=(0, 1)).to(memory_format=torch.channels_last)

    def forward(self, x):
        image = x.unflatten(-1, (4, -1)).transpose(1, 2)
        return super().forward(self.mix(image).transpose(1, 2).flatten(2))


class WithSparseTable(Net):
    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(8, WIDTH, sparse=True)

    def forward(self, x):
        return super().forward(x + self.table(torch.tensor([1], device=x.device)))


class WithOptionalLayer(Net):
    """The batch of one rank in each step uses a layer that the other's does not."""

    def __init__(self):
        super().__init__()
        self.optional = nn.Linear(WIDTH, WIDTH)

    def forward(self, x):
        return super().forward(self.optional(x) if x.shape[1] % 2 else x)


def channels_last(job):
    keeps_gradients(job, WithChannelsLast)


def sparse_table(job):
    keeps_gradients(job, WithSparseTable)


def optional_layer(job):
    keeps_gradients(job, WithOptionalLayer, find_unused_parameters=True)


def bucket_views(job):
    keeps_gradients(job, gradient_as_bucket_view=True)


def reads_old_bucket_views(job):
    """They keep their values until a backward pass averages new gradients."""
    model = job.wrap(Net, gradient_as_bucket_view=True)
    old = []
    for _ in range(3):
        x = job.batch()
        y = model(x)
        job.log += [g.norm().item() for g in old]
        error(y, x).backward()
        old = [p.grad for p in model.parameters()]
        job.step(model)


LOOPS = keeps_gradients, channels_last, optional_layer, bucket_views, reads_old_bucket_views


@pytest.mark.oldest
def test_the_script_sees_the_gradients_of_the_plain_run(launch):
    launch(lambda: compare(2, cases("DDP", *LOOPS, sparse_table)) and None)


@pytest.mark.prerelease
def test_the_same_on_gpus(gpus, tmp_path):
    gpus(compare_on_gpus, tmp_path, 2, cases("DDP", *LOOPS))


def compare_with_a_large_cache(folder):
    with mock.patch.object(allocator, "is_cache_worth_emptying", return_value=True) as asked:
        compare_on_gpus(folder, 2, cases("DDP", *LOOPS))
    assert asked.called


@pytest.mark.thorough
def test_gradients_keep_their_values_when_they_leave_cached_blocks(gpus, tmp_path):
    gpus(compare_with_a_large_cache, tmp_path)


def what_compare_records():
    record = RankRecord(0, 2, 1, "", {})
    update_split(record)
    return record.kept_gradient_bytes >> 20, record.kept_gradient_text


def check_peaks(folder):
    join(folder)
    with torch.device("cuda"):
        plain = added_by_a_step(Wide())
        set_variable(2)
        model = DistributedDataParallel(Wide())
    assert added_by_a_step(model) < 0.65 * plain
    assert what_compare_records() == (0, "")

    with_views = DistributedDataParallel(Wide().cuda(), gradient_as_bucket_view=True)
    assert added_by_a_step(with_views, set_to_none=False) < 0.65 * plain

    model.module.layers[0][0].weight.register_hook(lambda grad: None)
    share_with_hook = added_by_a_step(model) / plain
    mebibytes, text = what_compare_records()
    assert mebibytes == 256 and text.endswith("remove that hook"), (mebibytes, text)
    return share_with_hook


@pytest.mark.thorough
def test_later_turns_run_beside_no_gradients_or_the_cause_is_known(gpus, tmp_path):
    # With a hook, only the owner of the first turn keeps gradients.
    assert max(gpus(check_peaks, tmp_path, env=WITHOUT_VALUES)) > 0.75


def check_lazy_buckets(folder):
    join(folder)
    set_variable(2)
    with torch.device("cuda"):
        lazy = DistributedDataParallel(Wide(), lazy_bucket_allocation=True)
    tokens = 64 if torch.distributed.get_rank() else 2560
    added = added_by_a_step(lazy, tokens=tokens)
    assert "lazy_bucket_allocation" in what_compare_records()[1]
    # The step ends with the gradients and the buckets, which the long turn must not hold.
    gradient_bytes = sum(p.nbytes for p in lazy.parameters())
    assert added < 2.2 * gradient_bytes, added / gradient_bytes


@pytest.mark.thorough
@needs("torch", "2.16", "lazy buckets")
def test_turns_do_not_allocate_lazy_buckets(gpus, tmp_path):
    gpus(check_lazy_buckets, tmp_path, env=WITHOUT_VALUES)


class Tied(nn.Module):
    """Its table has 256 MiB, and the two gradients of that table set the peak."""

    def __init__(self):
        super().__init__()
        self.table = nn.Embedding(65536, 1024)
        self.layers = nn.ModuleList(nn.Linear(1024, 1024) for _ in range(2))

    def forward(self, x):
        x = x + self.table(torch.zeros(x.shape[:2], dtype=torch.long, device=x.device))
        for layer in self.layers:
            x = layer(x)
        return nn.functional.linear(x[:, -1], self.table.weight).square().mean()


def peak_of_a_tied_table(folder):
    join(folder)
    with torch.device("cuda"):
        plain = added_by_a_step(Tied())
        set_variable(2)
        model = DistributedDataParallel(Tied())
    return added_by_a_step(model) / plain


@pytest.mark.thorough
def test_a_large_gradient_has_no_more_copies_than_in_the_plain_run(gpus, tmp_path):
    assert max(gpus(peak_of_a_tied_table, tmp_path, env=WITHOUT_VALUES)) < 1.1
