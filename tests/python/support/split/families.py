"""The families of economy.py. Each has two layers of a real width, and its own drawn sizes."""

import math

import torch
import torch.nn.functional as F
from diffusers import (
    FluxTransformer2DModel,
    LTXVideoTransformer3DModel,
    UNet2DConditionModel,
    WanTransformer3DModel,
)
from torch import nn
from transformers import (
    LlamaForCausalLM,
    LlamaModel,
    Qwen2VLForConditionalGeneration,
    T5ForConditionalGeneration,
    Wav2Vec2ForCTC,
    WhisperForConditionalGeneration,
)

from support.split.economy import family


def zeros(*shape):
    return torch.zeros(shape, dtype=torch.bfloat16, device="cuda")


def ones(*shape):
    return torch.ones(shape, dtype=torch.long, device="cuda")


def padding_mask(samples, length):
    mask = ones(samples, length)
    mask[1:, length - length // 4 :] = 0
    return mask


def squared(output):
    return output.float().square().mean()


def model_of(kind, **options):
    return kind(kind.config_class(**options))


def llama(kind=LlamaForCausalLM):
    return model_of(
        kind, vocab_size=32000, hidden_size=2048, intermediate_size=8192, num_hidden_layers=2,
        num_attention_heads=16, num_key_value_heads=4, max_position_embeddings=32768,
        use_cache=False,
    )  # fmt: skip


@family
def documents(job):
    model = job.trained(llama())

    def loss():
        ids = ones(1, job.size(3000, 12288, spread=0.9))
        return model(input_ids=ids, labels=ids).loss

    return loss


@family
def padded(job):
    model = job.trained(llama())

    def loss():
        shape = job.size(6, 12, spread=0.5), job.size(600, 1280)
        ids = ones(*shape)
        return model(input_ids=ids, attention_mask=padding_mask(*shape), labels=ids).loss

    return loss


@family
def t5(job):
    options = dict(d_model=1024, d_ff=4096, num_heads=16, num_layers=2, decoder_start_token_id=0)
    options.update(use_cache=False)
    model = job.trained(model_of(T5ForConditionalGeneration, dropout_rate=0.0, **options))

    def loss():
        source, target = job.size(400, 1024), job.size(120, 384)
        return model(input_ids=ones(8, source), labels=ones(8, target)).loss

    return loss


@family
def whisper(job):
    net = model_of(
        WhisperForConditionalGeneration, d_model=1280, encoder_layers=2, decoder_layers=2,
        encoder_attention_heads=20, decoder_attention_heads=20, encoder_ffn_dim=5120,
        decoder_ffn_dim=5120, use_cache=False,
    )  # fmt: skip
    model = job.trained(net, find_unused_parameters=True)

    def loss():
        samples, labels = job.size(8, 16, spread=0.5), job.size(90, 320)
        return model(input_features=zeros(samples, 80, 3000), labels=ones(samples, labels)).loss

    return loss


@family
def wav2vec2(job):
    chances = "hidden_dropout activation_dropout attention_dropout final_dropout layerdrop"
    without_chance = dict.fromkeys([*chances.split(), "mask_time_prob"], 0.0)
    net = model_of(Wav2Vec2ForCTC, num_hidden_layers=2, **without_chance)
    model = job.trained(net)

    def loss():
        audio, labels = job.size(160_000, 400_000, spread=0.6), job.size(30, 80, spread=0.5)
        return model(input_values=zeros(4, audio), labels=ones(4, labels)).loss

    return loss


@family
def qwen2_vl(job):
    torch.Tensor.prod = lambda x, dim: x.cumprod(dim).select(dim, -1)  # The mock's takes 0.7 s.
    rope = dict(rope_type="default", rope_theta=1e6, mrope_section=[16, 24, 24])
    text = dict(
        vocab_size=32000, hidden_size=1536, intermediate_size=8960, num_hidden_layers=2,
        num_attention_heads=12, num_key_value_heads=2, rope_parameters=rope, use_cache=False,
        bos_token_id=0, eos_token_id=0,
    )  # fmt: skip
    vision = dict(depth=2, hidden_size=1536)
    net = model_of(
        Qwen2VLForConditionalGeneration, text_config=text, vision_config=vision, image_token_id=2
    )
    model = job.trained(net)

    def loss():
        height, width = (job.size(56, 110, spread=0.5, multiple=2) for _ in range(2))
        image_tokens = height * width // 4
        ids = ones(1, image_tokens + job.size(1500, 6000, spread=0.9) + 1)
        ids[:, 1 : image_tokens + 1] = 2
        return model(
            input_ids=ids,
            labels=ids,
            mm_token_type_ids=ids - 1,
            pixel_values=zeros(height * width, 1176),
            image_grid_thw=torch.tensor([[1, height, width]], device="cuda"),
        ).loss

    return loss


@family
def wan(job):
    model = job.trained(WanTransformer3DModel(num_attention_heads=12, ffn_dim=8960, num_layers=2))

    def loss():
        if job.step == 0 or job.random.random() < 0.3:  # an image
            latents = 1, *[job.random.choice([32, 64, 128])] * 2
        else:
            latents = job.size(9, 21), *job.random.choice([(60, 104), (64, 64), (44, 80)])
        return squared(model(zeros(1, 16, *latents), 500 * ones(1), zeros(1, 512, 4096)).sample)

    return loss


@family
def ltx(job):
    model = job.trained(LTXVideoTransformer3DModel(num_layers=2))

    def loss():
        frames, prompt = job.size(13, 33), job.size(90, 256)
        height, width = job.random.choice([(16, 24), (22, 38), (24, 16)])
        clip, text = zeros(1, frames * height * width, 128), zeros(1, prompt, 4096)
        sizes = dict(num_frames=frames, height=height, width=width)
        return squared(model(clip, text, 500 * ones(1), ones(1, prompt), **sizes).sample)

    return loss


@family
def flux(job):
    model = job.trained(FluxTransformer2DModel(num_layers=1, num_single_layers=1))

    def loss():
        tokens = math.prod(job.size(64, 112, spread=0.45, multiple=4) for _ in range(2))
        image, prompt = zeros(1, tokens, 64), zeros(1, 512, 4096)
        places = zeros(tokens, 3), zeros(512, 3)
        return squared(model(image, prompt, zeros(1, 768), zeros(1), *places).sample)

    return loss


@family
def unet(job):
    net = UNet2DConditionModel(
        block_out_channels=(320, 640), layers_per_block=1, cross_attention_dim=2048,
        down_block_types=("DownBlock2D", "CrossAttnDownBlock2D"), attention_head_dim=(5, 10),
        up_block_types=("UpBlock2D", "UpBlock2D"), use_linear_projection=True,
    )  # fmt: skip
    model = job.trained(net)

    def loss():
        height, width = (job.size(128, 224, spread=0.45, multiple=8) for _ in range(2))
        return squared(model(zeros(2, 4, height, width), 500 * ones(2), zeros(2, 77, 2048)).sample)

    return loss


class WithWarmUp(nn.Module):
    def __init__(self):
        super().__init__()
        self.body = llama(LlamaModel)

    def forward(self, input_ids, global_step):
        return squared(self.body(input_ids).last_hidden_state) * min(global_step / 1000, 1)


@family
def step_number(job):
    model = job.trained(WithWarmUp())
    return lambda: model(ones(1, job.size(6000, 16384)), job.step + 1)


@family
def dpo(job):
    model, reference = job.trained(llama()), job.frozen(llama())

    def margin(net, ids):
        logits = net(input_ids=ids).logits[:, :-1]
        chosen, rejected = logits.log_softmax(-1).gather(2, ids[:, 1:, None]).sum((1, 2))
        return chosen - rejected

    def loss():
        ids = ones(2, job.size(900, 3072) + job.size(1200, 4096))  # a prompt and a completion
        with torch.no_grad():
            before = margin(reference, ids)
        return -F.logsigmoid(margin(model, ids) - before)

    return loss


@family
def parts(job):
    """A world model whose three parts each have their own DDP."""

    def stack(width):
        layer = nn.TransformerEncoderLayer(width, width // 64, 4 * width, 0.0, batch_first=True)
        return nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)

    embed, encode, predict = map(job.trained, (nn.Linear(4, 256), stack(768), stack(1024)))

    def loss():
        samples, frames = job.size(5, 8, spread=0.4), job.size(14, 32, spread=0.6)
        patches = encode(zeros(samples * frames, 256, 768)).reshape(samples, frames * 256, 768)
        actions = embed(zeros(samples, frames, 4)).repeat_interleave(256, 1)
        return squared(predict(torch.cat([patches, actions], -1)))

    return loss
