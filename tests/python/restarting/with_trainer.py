from pathlib import Path

import torch
from task import dataset, model
from transformers import Trainer, TrainerCallback, TrainingArguments

import seqsync.torch


class MarkComplete(TrainerCallback):
    def on_save(self, args, state, control, **kwargs):
        torch.distributed.barrier()  # until every rank has written its files
        if args.should_save:
            Path(f"out/checkpoint-{state.global_step}/complete").touch()


arguments = TrainingArguments(
    "out",
    per_device_train_batch_size=1,
    save_steps=5,
    save_total_limit=3,
    report_to="none",
    use_cpu=not torch.cuda.is_available(),
)
trainer = Trainer(model, arguments, train_dataset=dataset, callbacks=[MarkComplete()])
seqsync.torch.parallelize(trainer, cp_size=2)
steps = [int(path.parent.name.split("-")[1]) for path in Path("out").glob("checkpoint-*/complete")]
trainer.train(resume_from_checkpoint=f"out/checkpoint-{max(steps)}" if steps else None)
