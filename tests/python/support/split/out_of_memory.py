"""Loops that handle an out-of-memory error. Each takes a `Job`."""

import torch
import torch.distributed as dist
from torch.cuda import OutOfMemoryError

from support.split.jobs import Net, error, expecting

TOO_LONG = 60
ALONE = "other ranks do not make the call"


class Limited(Net):
    """It fails before its first dropout, since a failed split call undoes its draws."""

    def forward(self, x):
        if self.first(x).shape[1] >= TOO_LONG:
            raise OutOfMemoryError("CUDA out of memory.")
        return super().forward(x)


def batch_of(job, is_too_long):
    return job.batch(TOO_LONG if is_too_long else None)


def retry_with_half(job):
    model = job.wrap(Limited)
    for step in range(4):
        x = batch_of(job, (step, job.rank) == (1, 1) or step == 2)
        try:
            y = model(x)
        except OutOfMemoryError:
            y = model(x[:, : x.shape[1] // 2])
        job.backward(error(y, 1), model)
        job.step(model)


@expecting(warning=ALONE, whole=True)
def skip_on_all_ranks(job):
    model = job.wrap(Limited)
    for step in range(4):
        try:
            loss = error(model(batch_of(job, (step, job.rank) == (2, 1))), 1)
        except OutOfMemoryError:
            loss = None
        dist.all_reduce(failures := torch.tensor(int(loss is None), device=job.device))
        job.log.append(failures.item())
        if not failures:
            job.backward(loss, model)
            job.step(model)
