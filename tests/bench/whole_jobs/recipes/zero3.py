"""Trainer trains all of Qwen3-8B under ZeRO-3. The length is in tokens."""

from transformers import Trainer, TrainingArguments

from whole_jobs.recipes import common, language

DEEPSPEED = {
    "zero_optimization": {
        "stage": 3,
        "overlap_comm": True,
        "contiguous_gradients": True,
        "reduce_bucket_size": "auto",
        "stage3_prefetch_bucket_size": "auto",
        "stage3_param_persistence_threshold": "auto",
        "stage3_gather_16bit_weights_on_model_save": True,
    },
    "bf16": {"enabled": True},
    "train_micro_batch_size_per_gpu": "auto",
    "gradient_accumulation_steps": "auto",
    "gradient_clipping": "auto",
}


def documents(lengths):
    return [dict.fromkeys(("input_ids", "labels"), language.document(x)) for x in lengths]


def main():
    options = common.start(__doc__, common.SHARDED_STEPS)
    trainer = Trainer(
        language.qwen(options.layers),
        TrainingArguments(deepspeed=DEEPSPEED, **language.training(options)),
        **language.datasets(options, documents),
        callbacks=[language.Phases()],
    )
    trainer.train()
    trainer.accelerator.get_state_dict(trainer.model_wrapped)  # gathered, but not written
    common.log.end_phase("save")


if __name__ == "__main__":
    main()
