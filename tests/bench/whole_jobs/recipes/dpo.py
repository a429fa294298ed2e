"""TRL's DPOTrainer trains a LoRA on Qwen3-8B under DDP.

The length is in tokens, of a prompt and the longer of its two answers.
"""

from datasets import Dataset
from trl import DPOConfig, DPOTrainer

from whole_jobs.recipes import common, language

SHARES = {"prompt": 0.75, "chosen": 0.25, "rejected": 0.2}


def pairs(lengths):
    return Dataset.from_dict(
        {name: ["<unk>" * (int(x * share) - 1) for x in lengths] for name, share in SHARES.items()}
    )


def main():
    options = common.start(__doc__)
    trainer = DPOTrainer(
        language.qwen(options.layers),
        args=DPOConfig(max_length=options.length, **language.training(options)),
        **language.datasets(options, pairs),
        processing_class=language.tokenizer(),
        peft_config=language.lora(),
        callbacks=[language.Phases()],
    )
    trainer.train()
    trainer.save_model()
    common.log.end_phase("save")


if __name__ == "__main__":
    main()
