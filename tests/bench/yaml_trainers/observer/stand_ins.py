"""Replaces what a tool cannot do without a GPU, in the runs with and without a variable."""

from seqsync._patching import after_import


def skip_peer_check(module):
    """axolotl asks the driver whether the GPUs reach each other, to configure NCCL."""
    module.check_cuda_p2p_support = lambda: True


def start_on_cpus(module):
    """axolotl creates accelerate's state without `cpu`, so each rank would think itself alone."""
    create = module.PartialState
    module.PartialState = lambda **options: create(cpu=True, **options)


def load_on_cpus(module):
    """axolotl loads the model onto the GPU that has the rank's number."""
    configure = module.ModelLoader._set_device_map_config

    def without_device_map(loader):
        loader.cfg.device_map = None
        configure(loader)

    module.ModelLoader._set_device_map_config = without_device_map


def install():
    after_import("axolotl.utils.environment", skip_peer_check)
    after_import("axolotl.utils.distributed", start_on_cpus)
    after_import("axolotl.loaders.model", load_on_cpus)
