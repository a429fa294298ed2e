"""Speech models on mock GPUs, against one process: depthwise convolutions and CTC loss."""

import pytest
import torch
import transformers
from support.gpus import cuda
from support.parity import assert_close, assert_same_gradients, pair

import seqsync.torch

pytestmark = pytest.mark.slow
# CTC adds log-probabilities of several hundred in f32. In one process, a change of the attention
# kernel or of the audio's last bit moves the gradients by 1e-5 to 3e-5.
CTC_TOLERANCE = 1e-4
SIZES = dict(hidden_size=16, num_hidden_layers=2, num_attention_heads=2, intermediate_size=32)


def wav2vec2_conformer():
    config = transformers.Wav2Vec2ConformerConfig(
        **SIZES,
        vocab_size=12,
        conv_dim=(8, 8),
        conv_stride=(5, 2),
        conv_kernel=(10, 3),
        num_conv_pos_embedding_groups=2,
        conv_depthwise_kernel_size=5,
        position_embeddings_type="rotary",
        attention_dropout=0.0,  # whose masks differ from those of one process
        layerdrop=0.0,
        mask_time_prob=0.0,
    )
    return transformers.Wav2Vec2ConformerForCTC(config), "input_values", torch.randn(2, 1600)


def parakeet():
    encoder = SIZES | {"subsampling_conv_channels": 4, "num_mel_bins": 16}
    encoder |= {"attention_dropout": 0.0, "layerdrop": 0.0}
    config = transformers.ParakeetCTCConfig(vocab_size=12, pad_token_id=11, encoder_config=encoder)
    return transformers.ParakeetForCTC(config), "input_features", torch.randn(2, 800, 16)


def train():
    for build in (wav2vec2_conformer, parakeet):
        model, name, audio = build()
        model, reference = pair(model.cuda().train())
        frames = audio.shape[1]
        mask = torch.arange(frames) < torch.tensor([[frames], [frames * 2 // 3]])
        labels = torch.randint(1, 11, (2, 9))
        batch = cuda({name: audio, "attention_mask": mask.long(), "labels": labels})
        losses = []
        for each in (model, reference):
            torch.cuda.manual_seed(0)
            losses.append(each(**batch).loss)
            losses[-1].backward()
        assert_close(*losses)
        assert_same_gradients(model, reference, CTC_TOLERANCE)
        for buffers in zip(model.buffers(), reference.buffers(), strict=True):
            assert_close(*buffers)
        assert seqsync.torch.explain(model).split_share > 0.9


@pytest.mark.thorough
def test_conformers_with_ctc_loss_equal_one_process(gpus):
    gpus(train)
