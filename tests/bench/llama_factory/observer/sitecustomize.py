"""Makes each rank write what `explain` says after every step, since a YAML file cannot call it.

Python imports this file at startup, from PYTHONPATH. It only reads: SEQSYNC_CP_SIZE parallelizes.
"""

import gc
import json
import os
from pathlib import Path


def observe():
    import transformers.trainer

    class Observer(transformers.TrainerCallback):
        def on_train_begin(self, *args, **kwargs):
            # Callbacks are given neither the trainer nor its reference model.
            (trainer,) = (x for x in gc.get_objects() if transformers.Trainer in type(x).__mro__)
            self.models = [x for x in (trainer.model, trainer.ref_model) if x is not None]

        def on_step_end(self, args, state, control, model, **kwargs):
            import seqsync.torch

            reports = [seqsync.torch.explain(x) for x in self.models]
            step = {
                "split_share": min(report.split_share for report in reports),
                "activation_share": reports[0].activation_share,
                "gathered_bytes": max(sum(x.bytes for x in report.gathers) for report in reports),
                "is_zero_3": all(hasattr(x, "ds_id") for x in model.parameters()),
            }
            name = f"explain-{args.process_index}-{state.global_step}.json"
            Path(args.output_dir, name).write_text(json.dumps(step))

    transformers.trainer.DEFAULT_CALLBACKS.append(Observer)


if "RANK" in os.environ:  # not in the launchers
    observe()
