"""The installed wheel: its contents, commands and bundled libraries."""

import importlib.metadata
import os
import re
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import pytest
from support.processes import finish

import seqsync
from seqsync._library import NATIVE
from seqsync.torch._internals.versions import OLDEST

TOP = Path(__file__).parents[3]
PACKAGE = Path(seqsync.__file__).parent
BUNDLED = PACKAGE.with_name("seqsync.libs")

installed = pytest.mark.skipif(
    PACKAGE.is_relative_to(TOP / "client"), reason="seqsync is imported from the checkout"
)
bundled = pytest.mark.skipif(
    not BUNDLED.is_dir(), reason="seqsync is not installed from a wheel of deploy/build-wheel"
)


def test_import_loads_neither_torch_nor_the_libraries(place):
    check = "assert 'torch' not in sys.modules and 'libseqsync' not in open(MAPS).read()"
    finish(place.python(f"MAPS = '/proc/self/maps'\n{check}"))


@pytest.mark.prerelease
@pytest.mark.parametrize("by_pip", [False, True])
def test_a_source_build_names_the_missing_packages(place, by_pip):
    command = ["cmake", "-S", TOP, "-B", "build", f"-DSKBUILD={by_pip}"]
    _, error = finish(place.start(*command, PKG_CONFIG_LIBDIR=".", PKG_CONFIG_PATH=""), 1)
    assert re.search(r"dnf install .*zeromq-devel", error)
    assert (
        re.search(r"micromamba create .*", error)[0] in (TOP / "docs/guide/install.md").read_text()
    )
    named = re.search(r"apt-get install (.*)", error)[1].split()
    optional = {"libpng-dev", "libcurl4-openssl-dev", "libmicrohttpd-dev"}
    assert optional & set(named) == (set() if by_pip else optional)
    assert {"libzmq3-dev", "libopenblas-pthread-dev"} <= set(named)
    assert set(named) <= set((TOP / "deploy" / "install-deps").read_text().split())


@pytest.mark.prerelease
def test_an_editable_install_works(place):
    tools = TOP / ".cache/wheel-tools"
    build = TOP / "build/release"
    if not (tools.is_dir() and (build / "wheel-files").is_dir()):
        pytest.skip("it reuses the tools and the objects of deploy/build-wheel, which has not run")
    finish(place.start(TOP / "tests/package/editable.sh", tools, build))


@installed
def test_the_wheel_has_what_it_needs_and_no_more():
    distribution = importlib.metadata.distribution("seqsync")
    files = {str(path) for path in distribution.files}
    assert {"seqsync/py.typed", "seqsync.pth"} <= files
    assert {name.removeprefix("seqsync/_native/") for name in files if "_native/" in name} == {
        "bin/seqctl",
        "bin/seqsyncd",
        "lib/libseqsync.so.0",
        "lib/libseqsync-attention.so.0",
    }
    assert [name for name in files if name.endswith("share/man/man1/seqsync-compare.1")]
    assert not [name for name in files if "examples" in name]
    assert "Tag: py3-none-" in distribution.read_text("WHEEL")
    requires = {line.partition(";")[0] for line in distribution.requires}
    assert requires >= {f"{name}>={version}" for name, version in OLDEST.items()}


@installed
def test_the_commands_are_on_the_path(place):
    scripts = Path(sysconfig.get_path("scripts"))
    assert "--max-restarts" in finish(place.start(scripts / "seqsync-run", "--help"))[0]
    assert "--report" in finish(place.start(scripts / "seqsync-compare", "--help"))[0]
    version = finish(place.start(scripts / "seqsyncd", "--version"))[0]
    assert version == f"seqsyncd {seqsync.__version__}\n"
    assert seqsync.__version__ == importlib.metadata.version("seqsync")
    script = place.script("say(total(Session('a')))")
    run = place.start(scripts / "seqctl", "run", "-n", 2, "-w", 2, "--", sys.executable, script)
    assert finish(run)[0].count("] 2\n") == 2


@pytest.mark.prerelease
@installed
@pytest.mark.slow
def test_openblas_is_private_and_starts_no_threads(place):
    script = """
        system = ctypes.CDLL("libopenblas.so.0", os.RTLD_GLOBAL)
        import numpy, torch
        system.openblas_set_num_threads(2)
        torch.set_num_threads(2)
        def state():
            counts = system.openblas_get_num_threads(), torch.get_num_threads()
            return counts, os.listdir("/proc/self/task"), dict(os.environ)
        before = state()
        library = seqsync._library.attention()
        library.seqsync_attention_init()
        assert state() == before
    """
    finish(place.python(script))
    library = NATIVE / "lib" / "libseqsync-attention.so.0"
    symbols = subprocess.check_output(["nm", "--dynamic", library], text=True)
    assert "blas" not in symbols


@bundled
@pytest.mark.slow
def test_the_wheel_runs_without_root_and_without_debian_packages(place):
    if os.getuid() != 0 or subprocess.run(["unshare", "--mount", "true"]).returncode != 0:
        pytest.skip("hiding libraries and changing the user needs root and mount namespaces")
    for folder in PACKAGE, BUNDLED:
        shutil.copytree(folder, place.folder / "site" / folder.name)
    place.folder.chmod(0o755)
    place.tmp.chmod(0o777)
    names = "zmq uv openblas protobuf-c xxhash systemd sodium jansson png16 gfortran"
    system = subprocess.check_output(["/sbin/ldconfig", "-p"], text=True)
    hidden = re.findall(rf"=> (\S+/lib(?:{'|'.join(names.split())})\.so\S*)", system)
    assert len(hidden) >= len(names.split())
    script = place.script("""
        seqsync._library.attention()
        say(os.getuid(), large_total(Session("a")))
    """)
    run = f"site/seqsync/_native/bin/seqctl run -q -n 2 -w 2 /usr/bin/python3 {script}"
    commands = f"""
        for library in {" ".join(hidden)}; do mount --bind /dev/null $library; done
        exec setpriv --reuid 65534 --regid 65534 --clear-groups sh -c '
            /usr/bin/python3 {script} && {run}'
    """
    process = place.start("unshare", "--mount", "sh", "-ec", commands, PYTHONPATH="site")
    out = finish(process)[0]
    assert out.count("65534 1\n") == 1 and out.count("65534 2\n") == 2
