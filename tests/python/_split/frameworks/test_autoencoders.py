"""Under the variable, `encode` and `decode` of a frozen video VAE take turns if they do not fit."""

import contextlib
import copy
import functools
import os
import pickle
import tempfile
import weakref
from unittest import mock

import diffusers
import mock_gpu
import pytest
import torch
import torch.distributed as dist
from support.gpus import join
from support.models.autoencoders import VAES, OwnVae
from support.split.jobs import Job, Net, error, run
from support.split.short import threshold
from support.split.variable import set_variable
from torch import nn
from torch.utils.data import DataLoader

from seqsync.torch._split.model.watched import WatchedModel
from seqsync.torch._split.prediction import room

pytestmark = pytest.mark.thorough

TOLERANCE = 1e-4  # of the relative error of each result


def class_of(name):
    return getattr(diffusers, f"AutoencoderKL{name}")


def frozen_vae(job, name="Wan"):
    torch.manual_seed(0)
    vae = class_of(name)(**VAES[name]).to(job.device).requires_grad_(False).eval()
    torch.manual_seed(job.rank)
    return vae


def clip(job, frames=5, samples=1):
    return torch.randn(samples, 3, frames, 32, 64 + 16 * job.rank, device=job.device)


@contextlib.contextmanager
def turns(expected):
    """Checks the number of the group's batches that get a turn in the block."""
    counts = []
    original = WatchedModel.count_call

    def count_call(model, module, plan):
        counts.append(len(plan.owners))
        original(model, module, plan)

    with mock.patch.object(WatchedModel, "count_call", count_call):
        yield counts
    assert sum(counts) == (expected if "SEQSYNC_SPLIT" in os.environ else 0)


def encode(job, vae, x):
    job.log.append(vae.encode(x).latent_dist.sample())
    return job.log[-1]


def round_trip(job, vae, x):
    job.log.extend(vae.decode(z=encode(job, vae, x), return_dict=False))


def train(job, model):
    job.train(model, lambda x, _: error(model(x), x), steps=1)


def compare(loop, value=2, device="cpu"):
    """Returns the warnings."""
    plain = run(loop, "DDP", device)
    set_variable(value)
    split = run(loop, "DDP", device)
    assert split.draws == plain.draws
    for pair in zip([*split.log, split.change], [*plain.log, plain.change], strict=True):
        actual, expected = map(torch.as_tensor, pair)
        assert (actual.shape, actual.requires_grad) == (expected.shape, expected.requires_grad)
        assert (actual - expected).norm() <= TOLERANCE * expected.norm()
    return split.warnings


def compare_on_gpus(folder, loop):
    torch.backends.cudnn.allow_tf32 = False
    join(folder)
    return compare(loop, device="cuda")


def shapes_and_options(name, job):
    vae = frozen_vae(job, name)
    model = job.wrap()
    with turns(4):
        round_trip(job, vae, clip(job, frames=[21, 9][job.rank]))
    train(job, model)
    vae.enable_slicing()
    with turns(4), torch.inference_mode(), threshold(0):  # or else the images would run whole
        round_trip(job, vae, clip(job, frames=1, samples=2) if job.rank else clip(job))
    if job.rank and name == "CogVideoX":
        vae.enable_tiling(48, 40)
    elif job.rank:
        vae.enable_tiling(48, 48, tile_sample_stride_height=32, tile_sample_stride_width=40)
    with turns(4), torch.no_grad():
        round_trip(job, vae, clip(job))


@pytest.mark.cases(prerelease=["Wan", "CogVideoX"])
@pytest.mark.parametrize("name", VAES)
def test_clips_images_slices_and_tiles(launch, name):
    class_of(name)  # which the ranks then need not import
    assert launch(compare, functools.partial(shapes_and_options, name)) == [[], []]


def with_noise_and_timestep(job):
    job.wrap()
    torch.manual_seed(0)
    sizes = {"block_out_channels": (8,) * 4, "layers_per_block": (1,) * 5}
    sizes |= {f"decoder_{name}": value for name, value in sizes.items()}
    options = {"timestep_conditioning": True, "decoder_inject_noise": (True,) * 5}
    vae = class_of("LTXVideo")(latent_channels=8, patch_size=1, **sizes, **options).eval()
    torch.manual_seed(job.rank)
    with turns(4), torch.no_grad():
        job.log.append(vae.decode(encode(job, vae, clip(job, 9)), torch.rand(1)).sample)


def test_a_decoder_that_draws_noise(launch):
    assert launch(compare, with_noise_and_timestep) == [[], []]


def own_classes(job):
    class Subclass(OwnVae):
        def encode(self, x):
            return super().encode(x, 3) if torch.is_tensor(x) else super().encode(*x)

    torch.manual_seed(0)
    vae, derived = OwnVae().eval(), Subclass().eval().requires_grad_(False)
    del derived.decoder
    job.wrap()
    torch.manual_seed(job.rank)
    for expected in 4, 0:  # The first turns show that such clips fit.
        with turns(expected), torch.no_grad():
            job.log.append(vae.decode(vae.encode(clip(job), scale=2 + job.rank)))
    with turns(1), torch.no_grad(), mock.patch.object(room, "free_bytes", lambda _: 64 << 20):
        job.log.append(vae.encode(clip(job, frames=[5, 65][job.rank])))
    with turns(2):
        job.log.append(derived.encode(clip(job)))
    with turns(0):  # Its clip is in a list.
        job.log.append(derived.encode([clip(job, frames=65)]))
    job.log += [torch.tensor(x.shapes).float() for x in (vae, derived)]


@pytest.mark.oldest
def test_a_class_of_the_script_takes_turns_for_clips_that_do_not_fit(launch):
    assert launch(compare, own_classes, "auto") == [[], []]


def fitting(job):
    vae = frozen_vae(job)
    model = job.wrap()
    with turns(4):
        round_trip(job, vae, clip(job))
    train(job, model)
    with turns(0) as meetings:
        for frames in 5, 1, 9:
            round_trip(job, vae, clip(job, frames))
    assert not meetings
    if job.rank:
        vae.enable_slicing()
    with turns(1):
        encode(job, vae, clip(job))


@pytest.mark.thorough
def test_calls_that_fit_run_whole_without_a_meeting(launch):
    assert launch(compare, fitting, "auto") == [[], []]


def images(job):
    vae = frozen_vae(job)
    job.wrap()
    with turns(0):
        round_trip(job, vae, clip(job, frames=1, samples=2))
    with turns(2), mock.patch.object(room, "free_bytes", lambda _: 1 << 20):
        encode(job, vae, clip(job, frames=1))


def test_images_run_whole_from_the_start_if_they_plainly_fit(launch):
    assert launch(compare, images) == [[], []]


def moved_copied_and_deleted(job):
    model = job.wrap()
    vae = frozen_vae(job)
    for _ in range(2):
        with turns(2):
            encode(job, vae.to(job.device), clip(job))
        vae.cpu()
    with turns(0):
        encode(job, vae, clip(job).cpu())
    assert b"seqsync" not in pickle.dumps(vae)
    with tempfile.TemporaryDirectory() as folder:
        vae.save_pretrained(folder)
        copies = [type(vae).from_pretrained(folder), pickle.loads(pickle.dumps(vae))]
    for each in *copies, copy.deepcopy(vae):
        with turns(2), torch.no_grad():
            encode(job, each.to(job.device), clip(job))
    weights = list(map(weakref.ref, vae.to(job.device).parameters()))
    encode(job, vae, clip(job))
    del vae
    assert all(weight() is None for weight in weights)
    train(job, model)


@pytest.mark.prerelease
def test_it_may_be_moved_copied_saved_and_deleted(gpus, tmp_path):
    assert gpus(compare_on_gpus, tmp_path, moved_copied_and_deleted, workers=2) == [[], []]


def compiled(job):
    vae = frozen_vae(job)
    job.wrap()
    with turns(2), threshold(0):
        encode(job, vae, clip(job, frames=1))
    vae.encode = torch.compile(vae.encode, backend="eager", fullgraph=True)
    with turns(0), threshold(0):
        encode(job, vae, clip(job, frames=1))


def test_a_compiled_method_keeps_its_full_graph(launch):
    assert launch(compare, compiled) == [[], []]


def sample(vae):
    sizes = {"num_attention_heads": 2, "attention_head_dim": 12, "text_dim": 8, "ffn_dim": 8}
    denoiser = diffusers.WanTransformer3DModel(in_channels=4, out_channels=4, num_layers=1, **sizes)
    vae.register_to_config(latents_mean=[0.0] * 4, latents_std=[1.0] * 4)
    scheduler = diffusers.FlowMatchEulerDiscreteScheduler()
    pipeline = diffusers.WanPipeline(None, None, vae=vae, transformer=denoiser, scheduler=scheduler)
    options = {"num_inference_steps": 1, "guidance_scale": 1, "output_type": "pt"}
    prompt = torch.randn(1, 4, 8)
    return pipeline(prompt_embeds=prompt, height=32, width=64, num_frames=5, **options).frames


def alone(job):
    vae = frozen_vae(job)
    model = job.wrap()
    for _ in range(2):
        with turns(2):
            encode(job, vae, clip(job))
        train(job, model)
        if job.rank == 0:  # Meanwhile, rank 1 offers its next call of `encode`.
            job.log.append(sample(vae))

    def collate(clips):
        return vae.encode(clips[0]).latent_dist.sample()

    dist.barrier()
    options = {"num_workers": 1, "multiprocessing_context": "fork"}
    job.log.extend(DataLoader([clip(job)], collate_fn=collate, **options))


@pytest.mark.daemon_route
def test_a_pipeline_on_one_rank_and_a_worker_call_it_alone(launch):
    launch(compare, alone)


def exact_routes(job):
    vae = frozen_vae(job)
    job.wrap()
    with turns(0):
        x = clip(job).requires_grad_()
        job.log.extend(torch.autograd.grad(encode(job, vae, x).sum(), x))

        scale = torch.ones((), requires_grad=True)
        forward = vae.quant_conv.forward
        vae.quant_conv.forward = lambda x: scale * forward(x)
        job.log.extend(torch.autograd.grad(encode(job, vae, clip(job)).sum(), scale))


def test_calls_with_gradients_run_whole(launch):
    for (warning,) in launch(compare, exact_routes):
        assert "a tensor that needs a gradient" in warning


def held_and_offloaded(job):
    from accelerate import cpu_offload_with_hook

    os.environ["SEQSYNC_SPLIT_ABOVE"] = "0"
    net = Net()
    net.vae = frozen_vae(job)
    for p in net.parameters():
        if p.requires_grad:
            nn.init.normal_(p, std=0.1)
    model = job.wrap(lambda: net)
    vae, hook = cpu_offload_with_hook(frozen_vae(job), job.device)
    for _ in range(2):
        with turns(2):
            encode(job, net.vae, clip(job))
        with turns(2):  # The first call brings the weights back.
            round_trip(job, vae, clip(job))
        hook.offload()
        train(job, model)


def test_it_may_be_a_part_of_the_trained_model_or_offloaded(gpus, tmp_path):
    assert gpus(compare_on_gpus, tmp_path, held_and_offloaded, workers=2) == [[], []]


def peaks(name):
    Job("DDP", "cuda").wrap()
    with torch.device("cuda"):
        torch.manual_seed(0)
        vae = class_of(name)().bfloat16().requires_grad_(False).eval()
    found = []
    for method, shape in (vae.encode, (3, 17, 720, 1280)), (vae.decode, (16, 5, 90, 160)):
        torch.cuda.reset_peak_memory_stats()
        with turns(2):
            method(torch.zeros(1, *shape, dtype=torch.bfloat16, device="cuda"))
        found.append(torch.cuda.max_memory_allocated())
    return torch.tensor(found)


def shares_of_peaks(folder, name):
    join(folder)
    plain = peaks(name)
    set_variable(2)
    return (peaks(name) / plain).tolist()


@pytest.mark.prerelease
@pytest.mark.parametrize("name", VAES)
def test_the_peak_at_real_width(gpus, tmp_path, name):
    env = mock_gpu.settings(without_values=1)
    for shares in gpus(shares_of_peaks, tmp_path, name, workers=2, env=env):
        assert max(shares) <= 0.65
