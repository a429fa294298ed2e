"""Makes a new `Accelerator` for each script that a rank runs."""

import dataclasses
import gc


@dataclasses.dataclass(frozen=True)
class Setup:
    loader: str = "shuffled"
    wrapper: str = "DDP"
    accumulation: int = 1
    samples: int = 10
    precision: str = "no"
    checkpoints: bool = False
    compiles: bool = False


def new_accelerator(setup):
    from accelerate import Accelerator, DataLoaderConfiguration, DeepSpeedPlugin, PartialState
    from accelerate.state import AcceleratorState, GradientState

    gc.collect()  # the objects of the previous script
    AcceleratorState._reset_state(reset_partial_state=True)
    GradientState._reset_state()
    PartialState(cpu=True)
    options = {"cpu": True}
    if setup.wrapper.startswith("ZeRO"):
        zero = {"stage": int(setup.wrapper[-1]), "stage3_param_persistence_threshold": 0}
        config = {"zero_optimization": zero, "train_micro_batch_size_per_gpu": 1}
        config |= {"gradient_accumulation_steps": setup.accumulation, "gradient_clipping": 1.0}
        options = {"deepspeed_plugin": DeepSpeedPlugin(config, zero3_init_flag=False)}
    accelerator = Accelerator(
        gradient_accumulation_steps=setup.accumulation,
        mixed_precision=setup.precision,
        dataloader_config=DataLoaderConfiguration(dispatch_batches=setup.loader == "dispatching"),
        **options,
    )
    if setup.wrapper == "FSDP2":  # which accelerate turns on only for GPUs
        from accelerate import DistributedType, FullyShardedDataParallelPlugin

        accelerator.state.distributed_type = DistributedType.FSDP
        accelerator.state.fsdp_plugin = FullyShardedDataParallelPlugin(
            fsdp_version=2,
            auto_wrap_policy="transformer_based_wrap",
            transformer_cls_names_to_wrap=["TransformerEncoderLayer"],
        )
    return accelerator
