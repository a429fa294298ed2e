"""Four more families of economy.py, after trainers that the manual names.

They were written once the predictor was finished, to check it on models that it was not tuned to.
"""

import torch
import torch.nn.functional as F
from diffusers import CogVideoXTransformer3DModel
from torch import nn
from transformers import BertModel, Qwen3ForCausalLM

from support.split.economy import family
from support.split.families import model_of, ones, padding_mask, squared, zeros


@family
def completions(job):
    """As in TRL's GRPO, only the completion after a prompt gets logits."""
    net = model_of(
        Qwen3ForCausalLM, vocab_size=32000, hidden_size=2048, intermediate_size=6144,
        num_hidden_layers=2, num_attention_heads=16, num_key_value_heads=8, use_cache=False,
    )  # fmt: skip
    model = job.trained(net)

    def loss():
        prompt, completion = job.size(300, 1024), job.size(700, 2048)
        ids = ones(4, prompt + completion)
        mask = padding_mask(*ids.shape)
        logits = model(input_ids=ids, attention_mask=mask, logits_to_keep=completion + 1).logits
        return -logits[:, :-1].log_softmax(-1).gather(2, ids[:, -completion:, None]).mean()

    return loss


@family
def retrieval(job):
    """As in Tevatron, one call encodes the queries and the passages, each with its own length."""

    class BiEncoder(nn.Module):
        def __init__(self):
            super().__init__()
            config = BertModel.config_class(
                hidden_size=1024, intermediate_size=4096, num_attention_heads=16,
                num_hidden_layers=2, max_position_embeddings=2048,
                hidden_dropout_prob=0.0, attention_probs_dropout_prob=0.0,
            )  # fmt: skip
            self.encoder = BertModel(config, add_pooling_layer=False)

        def forward(self, query, passage):
            q, p = (self.encoder(**x).last_hidden_state[:, 0] for x in (query, passage))
            return (q @ p.T).float().logsumexp(-1).mean()

    model = job.trained(BiEncoder())

    def loss():
        shapes = (4, job.size(24, 128, spread=0.5)), (16, job.size(700, 2048))
        return model(*({"input_ids": ones(*x), "attention_mask": padding_mask(*x)} for x in shapes))

    return loss


@family
def cogvideox(job):
    """As in finetrainers, clips of several resolutions attend together with a prompt."""
    net = CogVideoXTransformer3DModel(num_layers=2, use_rotary_positional_embeddings=True)
    model = job.trained(net)

    def loss():
        height, width = job.random.choice([(60, 90), (64, 64), (40, 72)])
        clip = zeros(1, job.size(7, 21), 16, height, width)
        return squared(model(clip, zeros(1, 226, 4096), 500 * ones(1)).sample)

    return loss


@family
def text_to_speech(job):
    """As in F5-TTS, a batch has a budget of frames, and its text is padded to their number."""

    class Denoiser(nn.Module):
        def __init__(self):
            super().__init__()
            self.text = nn.Embedding(256, 512)
            self.first = nn.Linear(100 + 512, 1024)
            layer = nn.TransformerEncoderLayer(1024, 16, 2048, 0.0, batch_first=True)
            self.blocks = nn.TransformerEncoder(layer, 2, enable_nested_tensor=False)
            self.last = nn.Linear(1024, 100)

        def forward(self, mel, text):
            text = self.text(F.pad(text, (0, mel.shape[1] - text.shape[1])))
            return squared(self.last(self.blocks(self.first(torch.cat([mel, text], -1)))) - mel)

    model = job.trained(Denoiser())

    def loss():
        frames = 100 + job.size(800, 2800)
        samples = max(job.size(16000, 38400, spread=0.5) // frames, 1)
        letters = round(frames * job.random.uniform(0.1, 0.2))
        return model(zeros(samples, frames, 100), ones(samples, letters))

    return loss
