"""Makes each rank write its batches, its logs and what `explain` says, as a YAML file cannot.

Python imports this file at startup, from PYTHONPATH. Apart from `stand_ins`, it only reads.
"""

import gc
import json
import os
import resource
import time
import zlib
from pathlib import Path

import stand_ins

from seqsync._patching import after_import

IS_SPLIT = "SEQSYNC_SPLIT" in os.environ or "SEQSYNC_CP_SIZE" in os.environ


def explain(trainer):
    import seqsync.torch

    models = trainer.model, getattr(trainer, "ref_model", None)
    reports = [seqsync.torch.explain(x) for x in models if x is not None]
    return {
        "split_share": min(report.split_share for report in reports),
        "activation_share": reports[0].activation_share,
        "gathered_bytes": max(sum(x.bytes for x in report.gathers) for report in reports),
    }


def record_batches(trainer, steps):
    """Appends to `steps` a checksum of each batch that the rank loads for a step."""
    load = trainer.get_batch_samples

    def get_batch_samples(*args, **kwargs):
        batches, count = load(*args, **kwargs)
        steps.append([zlib.crc32(str(x["input_ids"].tolist()).encode()) for x in batches])
        return batches, count

    trainer.get_batch_samples = get_batch_samples


def observe(module):
    class Observer(module.TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            # Callbacks are given neither the trainer nor its reference model.
            (self.trainer,) = (x for x in gc.get_objects() if module.Trainer in type(x).__mro__)
            self.batches = []
            self.reports = []
            record_batches(self.trainer, self.batches)
            self.start = time.process_time()

        def on_step_end(self, *args, **kwargs):
            if IS_SPLIT:
                self.reports.append(explain(self.trainer))

        def on_train_end(self, args, state, control, model, **kwargs):
            rank = {
                "processes": self.trainer.accelerator.state.num_processes,
                "is_zero_3": all(hasattr(x, "ds_id") for x in model.parameters()),
                "batches": self.batches,
                "reports": self.reports,
                "logs": state.log_history,
                "cpu_seconds": time.process_time() - self.start,
                "peak_mib": resource.getrusage(resource.RUSAGE_SELF).ru_maxrss / 1024,
            }
            Path(args.output_dir).mkdir(exist_ok=True)
            Path(args.output_dir, f"rank-{args.process_index}.json").write_text(json.dumps(rank))

    class Handler(module.CallbackHandler):  # ms-swift replaces DEFAULT_CALLBACKS.
        def __init__(self, callbacks, *args, **kwargs):
            super().__init__([*callbacks, Observer], *args, **kwargs)

    module.CallbackHandler = Handler


stand_ins.install()
after_import("transformers.trainer", observe)
