"""Compiles the mock for the PyTorch of this interpreter, and says how a process loads it.

    python build.py                  compiles it; `run` and the tests do that when they need it
    python build.py clang-tidy ...   lints it

It needs g++ and binutils. The headers of CUDA, cuDNN and NCCL come from PyTorch's own wheels.
This module does not import PyTorch, which must be loaded after the mock.
"""

import concurrent.futures
import fcntl
import hashlib
import importlib.metadata
import importlib.util
import os
import re
import subprocess
import sys
import tempfile
from pathlib import Path

SOURCES = Path(__file__).resolve().parent
LIBRARIES = "libcuda.so.1"  # it also stands for the runtime, NVML, cuBLAS, cuDNN and NCCL
OPERATORS = "libmock_operators.so"
COMPILE_SECONDS = 900

_MOCKED = re.compile(r"(__cuda|cuda|cu|nvml|cublas|cudnn|cufft|cusparse|cusolver|nccl)[A-Z]\w+")


def _torch_folder():
    (folder,) = importlib.util.find_spec("torch").submodule_search_locations
    return Path(folder)


def _output_of(*command, text=None):
    options = {"check": True, "text": True, "stdout": subprocess.PIPE, "timeout": COMPILE_SECONDS}
    return subprocess.run([*map(str, command)], input=text, **options).stdout


def compiler_flags():
    torch = _torch_folder()
    headers = sorted(torch.parent.glob("nvidia/*/include"))
    if not headers:
        raise SystemExit("the mock GPUs need a PyTorch with CUDA from PyPI, with its nvidia wheels")
    # Of these wheels, only Triton's has the folder crt/, which CUDA's headers include.
    headers += [torch.parent / "triton/backends/nvidia/include", torch / "include"]
    release = tuple(map(int, importlib.metadata.version("torch").split(".")[:2]))
    standard = "-std=c++23" if release >= (2, 10) else "-std=c++17"
    abi = f"-D_GLIBCXX_USE_CXX11_ABI={int(release >= (2, 7))}"
    return [standard, abi, *(f"-isystem{folder}" for folder in headers)]


def _imported_functions():
    """Returns the functions of the mocked libraries that PyTorch links or looks up."""
    torch = _torch_folder()
    words = []
    for pattern in ("libtorch_cuda*", "libc10_cuda*", "libtorch_python*", "libcaffe2_nvrtc*"):
        for library in torch.glob(f"lib/{pattern}"):
            words += re.findall(r" U (\w+)", _output_of("nm", "-D", "--undefined-only", library))
    looked_up = (torch / "include/c10/cuda/driver_api.h").read_text()
    words += re.findall(r"\b_\((\w+)", looked_up)
    words += ["nvmlInit", "nvmlShutdown", "cuInit", "cuCtxSetCurrent", "cuTensorMapEncodeTiled"]
    return sorted({word for word in words if _MOCKED.fullmatch(word)})


def all_libraries():
    """Returns one source for them, which compiles several times as fast as each file alone."""
    return "".join(
        f'#include "{path}" // NOLINT\n' for path in sorted(SOURCES.glob("libraries/*.cpp"))
    )


def _compile_libraries(folder):
    stub = 'extern "C" __attribute__((weak)) int {}() {{ return 0; }}\n'
    stubs = folder / "stubs.cpp"
    stubs.write_text("".join(map(stub.format, _imported_functions())))
    flags = "-O1", "-Wall", "-shared", "-fPIC", f"-Wl,-soname,{LIBRARIES}", *compiler_flags()
    sources = stubs, "-x", "c++", "-"
    _output_of("g++", *flags, *sources, "-o", folder / LIBRARIES, text=all_libraries())
    (folder / "libnvidia-ml.so.1").unlink(missing_ok=True)
    (folder / "libnvidia-ml.so.1").symlink_to(LIBRARIES)


def _compile_operators(folder):
    flags = "-O1", "-Wall", "-shared", "-fPIC", "-fno-access-control", *compiler_flags()
    linked = f"-L{_torch_folder() / 'lib'}", "-ltorch_cpu", "-lc10", "-lc10_cuda"
    source = SOURCES / "operators.cpp"
    _output_of("g++", *flags, source, *linked, "-o", folder / OPERATORS)


def _once(compile_into, *patterns):
    """Returns the folder of a part. Each version of its sources is compiled once."""
    digest = hashlib.sha256(importlib.metadata.version("torch").encode())
    for pattern in ("build.py", *patterns):
        for path in sorted(SOURCES.glob(pattern)):
            digest.update(path.read_bytes())
    folder = SOURCES.parents[2] / "build" / "mock_gpu" / digest.hexdigest()[:16]
    folder.mkdir(parents=True, exist_ok=True)
    with (folder / "lock").open("w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        if not (folder / "done").exists():
            compile_into(folder)
            (folder / "done").touch()
    return folder


def build():
    """Returns the folders of the libraries and of the operators."""
    with concurrent.futures.ThreadPoolExecutor() as threads:
        operators = threads.submit(_once, _compile_operators, "*.cpp", "libraries/mock.h")
        return _once(_compile_libraries, "libraries/*"), operators.result()


def environment():
    """Returns the variables with which a new process has mock GPUs, besides `variables_of_run`."""
    folder, operators = build()

    def prepended(name, value):
        return os.pathsep.join(filter(None, [str(value), os.environ.get(name)]))

    return {
        "MOCK_GPU_BUILD": str(operators / OPERATORS),
        "LD_PRELOAD": prepended("LD_PRELOAD", folder / LIBRARIES),
        "LD_LIBRARY_PATH": prepended("LD_LIBRARY_PATH", folder),
        "PYTHONPATH": prepended("PYTHONPATH", SOURCES / "site"),
        "TORCH_DISABLE_NATIVE_JIT": "1",  # its kernels would bypass aten's
        "USE_PYTORCH_KERNEL_CACHE": "0",
    }


def variables_of_run(folder):
    """Returns the variables of the processes that share communicators. `folder` is empty."""
    return {"MOCK_GPU_FOLDER": str(folder), "MOCK_GPU_FINDINGS": f"{folder}/findings"}


def lint(*command):
    """Runs `command`, which is clang-tidy, on the C++ files. Returns whether they pass."""
    with tempfile.NamedTemporaryFile("w", suffix=".cpp") as libraries:
        libraries.write(all_libraries())
        libraries.flush()
        options = f"--config-file={SOURCES.parents[2] / '.clang-tidy'}", "--header-filter=mock_gpu/"
        sources = libraries.name, SOURCES / "operators.cpp"
        arguments = *options, *sources, "--", "-fno-access-control", *compiler_flags()
        return not subprocess.run([*command, *arguments], timeout=COMPILE_SECONDS).returncode


if __name__ == "__main__":
    if sys.argv[1:]:
        sys.exit(not lint(*sys.argv[1:]))
    build()
