"""Under SEQSYNC_SPLIT=single, helpers take only the GPUs that the user has allowed."""

import mock_gpu
import pytest
import real_gpu
from support.processes import finish

from seqsync._launching import gpus

from .running import CPUS, GPUS, Machine, on, run, variables_for


@pytest.mark.parametrize(
    ("text", "names"),
    [
        (None, "0 1 2 3"),
        ("", ""),
        ("-1", ""),
        ("0,-1,2", "0"),
        ("0,1,", "0 1"),
        ("0,,1", "0"),
        ("3, 01", "3 1"),
        ("1,4,2", "1"),
        ("1,none,2", "1"),
        ("GPU-8932f937,GPU-71,x", "GPU-8932f937 GPU-71"),
    ],
)
def test_a_list_ends_where_cuda_ends_it(text, names):
    assert gpus.names_in(text, 4) == names.split()


def run_with_list(place, machine, body, given):
    variables = variables_for(place, machine, "single")
    del variables[gpus.VISIBLE]
    place.environment.pop(gpus.VISIBLE, None)
    if given is not None:
        variables[gpus.VISIBLE] = given
    body = f"import os, sys\nNAME = {gpus.VISIBLE!r}\n{body}"
    return finish(place.python(body, **variables))


REPORT = (
    "import os; from seqsync._launching import gpus; "
    "print(os.environ[gpus.VISIBLE], 'of', *gpus.allowed(4))"
)
LAUNCH = f"os.execve(sys.executable, [sys.executable, '-c', {REPORT!r}], os.environ | %s)"


@pytest.mark.parametrize(
    ("given", "line", "expected"),
    [
        (None, "", "0 of 0 1 2 3"),
        ("3,1", "", "3 of 3 1"),
        (None, "os.environ[NAME] = '2,3'", "2,3 of 2 3"),
        (None, "os.environ[NAME] = '0'", "0 of 0"),
        (None, "os.environ.setdefault(NAME, '2,3')", "2,3 of 2 3"),
        ("0,1", "os.environ.setdefault(NAME, '2,3')", "0 of 0 1"),
        ("0,1", "os.environ[NAME] = '1'", "1 of 0 1"),
        ("0,1", "os.environ[NAME] = '2'", "2 of 2"),
        ("0,1,2,3", "os.environ.update({NAME: '2,3'})", "2,3 of 2 3"),
        ("0,1", "os.environ[NAME] = ''; os.environ[NAME] = '0'", "0 of 0 1"),
        ("3,1", LAUNCH % "{}", "3 of 3 1"),
        (None, LAUNCH % "{NAME: '1,2'}", "1,2 of 1 2"),
    ],
    ids=lambda value: str(value)[:40],
)
def test_the_latest_list_names_the_allowed_gpus(place, given, line, expected):
    output, _ = run_with_list(place, CPUS, f"{line}\n{REPORT}", given)
    assert output == f"{expected}\n"


EXCLUDING = """
os.environ[NAME] = "2,3,5,-1,6"
import psutil, torch
from torch import nn

def gpus_of_helpers():
    commands = {x: x.info["cmdline"] or [] for x in psutil.process_iter(["cmdline"])}
    helpers = [x for x, words in commands.items() if words[3:4] == [str(os.getpid())]]
    return sorted(x.environ()[NAME] for x in helpers)

layer = nn.TransformerEncoderLayer(16, 2, 16, dropout=0, batch_first=True)
print(*gpus_of_helpers())

os.environ[NAME] = "2,3"
model = nn.TransformerEncoder(layer, 2).cuda()
model(torch.randn(1, 1100, 16, device="cuda"))
print(*gpus_of_helpers())
"""


@pytest.mark.slow
@pytest.mark.thorough
def test_helpers_keep_off_the_gpus_that_the_script_excludes(place):
    if real_gpu.found():
        real_gpu.skip_for_mock("8 GPUs")
    output, log = run_with_list(place, GPUS, EXCLUDING, None)
    assert output == "3 5\n3\n"
    assert "starts new helpers, since the script has excluded a helper's GPU" in log


# The mock's GPUs are separate in each process, so a helper itself stands in for a colleague's job.
OTHER_JOBS = """
import ctypes, os, sys
gib = {"1": 14, "2": 11}.get(os.environ.get("CUDA_VISIBLE_DEVICES"))
if gib and "single.serve" in "".join(sys.orig_argv):
    ctypes.CDLL(None).cudaMalloc(ctypes.byref(ctypes.c_void_p()), ctypes.c_size_t(gib << 30))
"""


@pytest.mark.slow
@pytest.mark.prerelease
@on(Machine(3, has_gpus=True))
def test_a_full_gpu_is_left_out_and_a_lack_of_memory_ends_only_one_call(place, machine):
    (place.folder / "sitecustomize.py").write_text(OTHER_JOBS)
    place.environment["PYTHONPATH"] += f":{place.folder}"
    settings = mock_gpu.settings(without_values=1, longest_index=450_000, memory_mib=16 << 10)
    names = "short", "too_long_for_a_helper", "too_long_for_the_script", "no_room_for_nccl"
    # With shares that follow the memory, the helper's GPU would suffice.
    cases = run(place, machine, "sizes.py", *names, SHARES=[], **settings).cases
    short, helper, script, no_room = cases.values()
    assert not no_room.notes("error")
    assert "its GPU has no room left for NCCL" in no_room.warnings[0]
    assert short.warnings == ["helpers leave out GPU 1, since most of that memory is in use"]
    assert [x.notes("gpus") for x in (short, helper, script)] == [[["2"]]] * 3
    assert [x.splits for x in (short, helper, script)] == [1, 2, 3]
    assert "the helper on GPU 2" in helper.notes("error")[0]
    assert "out of memory" in script.notes("error")[0]
    assert "helper" not in script.notes("error")[0]
