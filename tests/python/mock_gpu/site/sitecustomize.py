"""Wraps PyTorch's CUDA kernels right after `import torch`, so that scripts need no change."""

import importlib
import importlib.machinery
import importlib.util
import sys
from pathlib import Path

HERE = Path(__file__).parent


def _import(name, spec):
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)


def _wrap_kernels():
    # The folder around the package stays off the path, where it could hide a script's modules.
    if "mock_gpu" not in sys.modules:
        path = HERE.parent / "__init__.py"
        _import("mock_gpu", importlib.util.spec_from_file_location("mock_gpu", path))
    importlib.import_module("mock_gpu.values").install()


class _AfterTorch:
    def find_spec(self, name, path, target=None):
        spec = importlib.machinery.PathFinder.find_spec(name, path) if name == "torch" else None
        if spec:
            load = spec.loader.exec_module

            def load_and_wrap(module):
                load(module)
                _wrap_kernels()

            spec.loader.exec_module = load_and_wrap
        return spec


# Other hooks on the import of PyTorch, such as that of seqsync-compare, come first and lead here.
sys.meta_path.insert(sys.meta_path.index(importlib.machinery.PathFinder), _AfterTorch())

# Python imports only the first module of this name.
_others = [folder for folder in sys.path if Path(folder) != HERE]
if _hidden := importlib.machinery.PathFinder.find_spec("sitecustomize", _others):
    _import("hidden_sitecustomize", _hidden)
