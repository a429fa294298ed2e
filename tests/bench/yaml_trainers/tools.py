"""Each tool's pinned packages, its command and its settings."""

import dataclasses

RANKS = 2
SPLIT = "SEQSYNC_SPLIT"
CP_SIZE = "SEQSYNC_CP_SIZE"


@dataclasses.dataclass(frozen=True)
class Case:
    """A run with `variable`, and the run without it whose weights it must give."""

    variable: str
    settings: dict
    reference_settings: dict
    reference_ranks: int


@dataclasses.dataclass(frozen=True)
class Tool:
    packages: list[str]
    command: str  # where {} is the YAML file
    variables: dict[str, str]
    variables_for_ranks: dict[str, str]  # By itself, a tool starts a rank for each GPU.
    cases: dict[str, Case]


def split(settings):
    return Case(SPLIT, settings, settings, RANKS)


# All runs use SGD without clipping, since Adam and clipping would hide a wrong scale of gradients.
SGD = {"optim": "sgd", "max_grad_norm": 0, "learning_rate": 0.5}
LOGS = {"logging_steps": 1, "report_to": "none", "disable_tqdm": True}
EPOCH = {
    "num_train_epochs": 1,
    "per_device_train_batch_size": 1,
    "per_device_eval_batch_size": 1,
    "gradient_accumulation_steps": 2,
    "eval_strategy": "epoch",
}
MAX_TOKENS = 3072


def llama_factory_cases():
    common = SGD | LOGS
    common |= {
        "model_name_or_path": "model",
        "dataset_dir": ".",
        "template": "default",
        "finetuning_type": "full",
        "do_train": True,
        "val_size": 3,
        "save_strategy": "no",
    }
    sft = common | {"stage": "sft"}
    dpo = common | {"stage": "dpo", "learning_rate": 0.01}
    ddp = {"use_cpu": True}
    zero_3 = {"deepspeed": "zero-3.json"}

    epoch = EPOCH | {"cutoff_len": MAX_TOKENS}
    cases = {
        "split-packing": split(sft | epoch | ddp | {"dataset": "long-answers", "packing": True}),
        "split-dpo": split(dpo | epoch | ddp | {"dataset": "long-pairs"}),
    }

    steps = {
        "cutoff_len": 1024,
        "max_steps": 4,
        "per_device_train_batch_size": 2,
        "per_device_eval_batch_size": 2,
        "gradient_accumulation_steps": 2,
        "eval_strategy": "steps",
        "eval_steps": 3,
    }
    short_sft = sft | steps | {"dataset": "short-answers"}
    short_dpo = dpo | steps | {"dataset": "short-pairs"}
    # ZeRO-3 draws other random numbers than one process, so all runs start from a saved adapter.
    lora = {"finetuning_type": "lora", "adapter_name_or_path": "adapter"}
    for name, settings in {
        "sft": short_sft,
        "packing": short_sft | {"packing": True},
        "neat-packing": short_sft | {"neat_packing": True},
        "dpo": short_dpo,
        "dpo-lora": short_dpo | lora,
    }.items():
        cases[f"cp-{name}-ddp"] = Case(CP_SIZE, settings | ddp, settings | ddp, 1)
        cases[f"cp-{name}-zero-3"] = Case(CP_SIZE, settings | zero_3, settings | ddp, 1)
    return cases


SWIFT = SGD | LOGS | EPOCH
SWIFT |= {
    "model": "model",
    "model_type": "llama",
    "template": "default",
    "dataset": "long.json",
    "split_dataset_ratio": 0.15,
    "max_length": MAX_TOKENS,
    "torch_dtype": "float32",
    "fp16": False,
    "bf16": False,
    "use_cpu": True,
    "check_model": False,  # It would ask the hub for a newer one.
    "add_version": False,
}

AXOLOTL = {
    "base_model": "model",
    "datasets": [{"path": "long.json", "ds_type": "json", "type": "alpaca"}],
    "dataset_num_proc": 1,
    "val_set_size": 5,
    "sequence_len": MAX_TOKENS,
    "sample_packing": True,
    "attn_implementation": "sdpa",
    "num_epochs": 1,
    "micro_batch_size": 1,
    "gradient_accumulation_steps": 2,
    "optimizer": "sgd",
    "max_grad_norm": 0,
    "learning_rate": 0.5,
    "warmup_steps": 0,
    "logging_steps": 1,
    "eval_strategy": "epoch",
    "bf16": False,
    "fp16": False,
}

TOOLS = {
    "llama-factory": Tool(
        packages=[
            "llamafactory==0.9.5",
            "torch==2.16.0",
            "transformers==5.6.0",
            "accelerate==1.11.0",
            "deepspeed==0.20.4",
        ],
        command="llamafactory-cli train {}",
        variables={"DS_ACCELERATOR": "cpu"},
        variables_for_ranks={"FORCE_TORCHRUN": "1", "NPROC_PER_NODE": str(RANKS)},
        cases=llama_factory_cases(),
    ),
    "ms-swift": Tool(
        packages=["ms-swift==4.6.0", "torch==2.13.0", "transformers==5.19.0", "accelerate==1.16.0"],
        command="swift sft {}",
        variables={"USE_HF": "1"},  # so that HF_HUB_OFFLINE holds
        variables_for_ranks={"NPROC_PER_NODE": str(RANKS)},
        cases={"split-lora": split(SWIFT)},
    ),
    "axolotl": Tool(
        packages=["axolotl==0.19.0", "torch==2.13.0", "transformers==5.16.1", "accelerate==1.13.0"],
        command=f"axolotl train {{}} --launcher torchrun -- --standalone --nproc-per-node {RANKS}",
        variables={"ACCELERATE_USE_CPU": "true", "AXOLOTL_DO_NOT_TRACK": "1"},
        variables_for_ranks={},
        cases={"split-packing": split(AXOLOTL)},
    ),
}
