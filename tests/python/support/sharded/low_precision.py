"""Linear layers in 8 bits and less, from torchao and by hand."""

import dataclasses
import functools

import torch
from torch import nn

IMPORTS = "torchao.float8", "torchao.quantization.qat", "bitsandbytes"


def float8(recipe, model, **changes):
    from torchao.float8 import Float8LinearConfig, convert_to_float8_training

    config = Float8LinearConfig.from_recipe_name(recipe)
    config = dataclasses.replace(config, **{"emulate": True} | changes)
    return convert_to_float8_training(model, config=config)


def qat(name, model):
    from torchao import quantization as q
    from torchao.quantization.qat import QATConfig

    float8_config = q.Float8DynamicActivationFloat8WeightConfig
    bases = {
        "int8": q.Int8DynamicActivationIntxWeightConfig(torch.int4, q.PerGroup(16)),
        "int4 weights": q.Int4WeightOnlyConfig(group_size=16),
        "float8 per token": float8_config(granularity=q.PerRow()),
        "float8 per tensor": float8_config(granularity=q.PerTensor()),
    }
    q.quantize_(model, QATConfig(bases[name], step="prepare"))
    return model


class Lora(nn.Module):
    def __init__(self, layer, threshold):
        import bitsandbytes

        super().__init__()
        sizes = layer.in_features, layer.out_features
        base = bitsandbytes.nn.Linear8bitLt(
            *sizes, bias=layer.bias is not None, has_fp16_weights=False, threshold=threshold
        )
        base.load_state_dict(layer.state_dict())
        self.base = base.requires_grad_(False).to("cpu")
        self.adapter = nn.Sequential(nn.Linear(sizes[0], 4), nn.Linear(4, sizes[1]))

    def forward(self, x):
        return self.base(x) + self.adapter(x)


def int8(threshold, training, model):
    """Outside training, CPUs run the function that GPUs always run."""
    return nn.Sequential(*(Lora(layer, threshold).train(training) for layer in model))


class ThroughFloat8(nn.Module):
    def forward(self, x):
        return x.tanh().to(torch.float8_e5m2).float()


LAYERS = {
    "tensorwise": functools.partial(float8, "tensorwise"),
    "rowwise": functools.partial(float8, "rowwise"),
    "rowwise_with_gw_hp": functools.partial(float8, "rowwise_with_gw_hp"),
    "QAT, int8": functools.partial(qat, "int8"),
    "QAT, int4 weights": functools.partial(qat, "int4 weights"),
    "QAT, float8 per token": functools.partial(qat, "float8 per token"),
    "QAT, float8 per tensor": functools.partial(qat, "float8 per tensor"),
    "int8 with outliers": functools.partial(int8, 6.0, False),
    "int8 without outliers": functools.partial(int8, 0.0, False),
    "int8, dequantized": functools.partial(int8, 6.0, True),
    "casts": lambda model: model.insert(0, ThroughFloat8()),
}
