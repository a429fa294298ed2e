"""TRL's SFTTrainer trains a LoRA on Qwen3-8B under DDP. The length is in tokens."""

from datasets import Dataset
from trl import SFTConfig, SFTTrainer

from whole_jobs.recipes import common, language


def documents(lengths):
    ids = [language.document(tokens).numpy() for tokens in lengths]
    return Dataset.from_dict({"input_ids": ids, "labels": ids})


def main():
    options = common.start(__doc__)
    config = SFTConfig(
        max_length=None, dataset_kwargs={"skip_prepare_dataset": True}, **language.training(options)
    )
    trainer = SFTTrainer(
        language.qwen(options.layers),
        config,
        **language.datasets(options, documents),
        processing_class=language.tokenizer(),
        peft_config=language.lora(),
        callbacks=[language.Phases()],
    )
    trainer.train()
    trainer.save_model()
    common.log.end_phase("save")


if __name__ == "__main__":
    main()
