#!/usr/bin/env python3
"""Compares the ABI of both libraries with the descriptions in data/, by abidiff.

    abi.py check      INCLUDE_DIR LIBRARY ...
    abi.py self-test  INCLUDE_DIR LIBRARY ...    tests that the check fails when it should
    abi.py describe   INCLUDE_DIR LIBRARY ...    prints a description

To store the description of a release, run this with that commit's headers and libraries:

    tests/compat/abi.py describe include build/release/client/*/libseqsync*.so |
        gzip -9n >tests/compat/data/COMMIT.abi.gz

The description of 35152cdd leaves out seqsync_session_options_init. No program calls that export,
because the release's header maps the name to an inline function.

Release builds have no type information, and most public enums appear in no signature. So the
description is of a probe: a shared object, compiled with -g from the public headers, that has one
variable for each public struct and enum and one for each exported function. The name of a
function's variable includes its library's soname and its symbol version.

New functions, types and enumerators pass, and so do fields appended beyond the released size of a
struct that begins with `size`. Every other difference fails.
"""

import gzip
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path
from xml.etree import ElementTree

DESCRIPTIONS = sorted((Path(__file__).parent / "data").glob("*.abi.gz"))

# Header, text, replacement, and a word of the expected report (None: the change is compatible).
CHANGES = [
    ("attention.h", "\n};", "struct seqsync_tile *added; union { int one, other; }; };", None),
    ("types.h", "SEQSYNC_PARTIAL = 3,", "SEQSYNC_PARTIAL = 3, SEQSYNC_ADDED = 99,", None),
    ("plan.h", "int64_t tokens;", "int64_t added; int64_t tokens;", "seqsync_attestation"),
    ("attention.h", "float scale;", "int32_t scale; uint64_t added;", "scale"),
    ("heads.h", "int64_t stride;", "int64_t renamed;", "renamed"),
    ("session.h", "without the daemon */", "*/ uint64_t added;", "seqsync_session_counters"),
    ("session.h", "uint32_t timeout_ms;\n};", "uint32_t timeout_ms, added; };", "session_defaults"),
    ("verify.h", "uint32_t bucket;", "uint32_t bucket, in_padding;", "in_padding"),
    ("types.h", "SEQSYNC_PARTIAL = 3", "SEQSYNC_PARTIAL = 99", "SEQSYNC_PARTIAL"),
    ("plan.h", "int seqsync_step_gather(", "long seqsync_step_gather(", "seqsync_step_gather"),
    ("attention.h", "attention_init(void)", "attention_init(int)", "seqsync_attention_init"),
]


def output(*command, **options):
    return subprocess.run(command, check=True, stdout=subprocess.PIPE, text=True, **options).stdout


def exported(libraries):
    """Returns {variable name: function name} for the functions that the libraries export."""
    functions = {}
    for library in libraries:
        soname = re.search(r"SONAME +(\S+)", output("objdump", "-p", library))[1]
        for name, version in re.findall(r" T (\w+)@*(\S*)", output("nm", "-D", library)):
            functions[re.sub(r"\W", "_", f"{name}__{version}__{soname}")] = name
    return functions


def describe(include, functions, work):
    """Returns abidw's description of the probe, as XML."""
    headers = sorted(include.glob("seqsync/*.h"))
    lines = [f"#include <seqsync/{header.name}>" for header in headers]
    for header in headers:
        for kind, tag in re.findall(r"^(struct|union|enum) (\w+) \{", header.read_text(), re.M):
            lines.append(f"{kind} {tag} {kind}_{tag};")
    lines += [f"__typeof__({name}) *{variable};" for variable, name in functions.items()]
    compile_probe = ["gcc", "-std=c11", "-g", "-shared", "-nostdlib", "-o", work / "probe.so"]
    output(*compile_probe, f"-I{include}", "-xc", "-", input="\n".join(lines))
    omitted = "architecture corpus-path comp-dir-path show-locs elf-needed".split()
    description = output("abidw", *(f"--no-{part}" for part in omitted), work / "probe.so")
    # libabigail 2.6 compares types by these hashes, which removing an addition would not update.
    return re.sub(r" hash='[^']*'", "", description)


def remove_compatible_additions(current, released):
    """Removes new enumerators and appended fields from `current`.

    abidiff's own suppression of appended fields also hides other changes to the same struct.
    """
    for old in released.iter("enum-decl"):
        names = {value.get("name") for value in old.iter("enumerator")}
        for new in current.iterfind(f".//enum-decl[@name='{old.get('name')}']"):
            for value in new.findall("enumerator"):
                if value.get("name") not in names:
                    new.remove(value)
    for old in released.iter("class-decl"):
        if old.find("data-member[@layout-offset-in-bits='0']/var-decl[@name='size']") is None:
            continue
        bits = int(old.get("size-in-bits"))
        for new in current.iterfind(f".//class-decl[@name='{old.get('name')}']"):
            for member in new.findall("data-member"):
                if int(member.get("layout-offset-in-bits")) >= bits:
                    new.remove(member)
                    new.set("size-in-bits", str(bits))
                    symbol = current.find(f".//elf-symbol[@name='struct_{old.get('name')}']")
                    symbol.set("size", str(bits // 8))


def check(include, functions, work):
    """Returns a report of the incompatible changes, or an empty string."""
    description = describe(include, functions, work)
    for stored in DESCRIPTIONS:
        released = work / "released.abi"
        released.write_bytes(gzip.decompress(stored.read_bytes()))
        current = ElementTree.fromstring(description)
        remove_compatible_additions(current, ElementTree.parse(released).getroot())
        ElementTree.ElementTree(current).write(work / "current.abi")
        options = ["--harmless", "--no-added-syms", "--no-default-suppression"]
        command = ["abidiff", *options, released, work / "current.abi"]
        result = subprocess.run(command, capture_output=True, text=True)
        if result.returncode != 0:
            return f"incompatible with {stored.name}:\n{result.stdout}{result.stderr}"
    return ""


def self_test(include, functions, work):
    """Applies each of CHANGES to a copy of the headers; returns the wrong outcomes."""
    reports = []
    for header, text, replacement, expected in CHANGES:
        copy = shutil.copytree(include, work / "include", dirs_exist_ok=True)
        path = copy / "seqsync" / header
        if text not in path.read_text():
            return f"{header} no longer contains {text!r}; update CHANGES"
        path.write_text(path.read_text().replace(text, replacement, 1))
        reports.append((replacement, expected, check(copy, functions, work)))
    fewer = {variable: name for variable, name in functions.items() if name != "seqsync_barrier"}
    reports.append(("a removed function", "seqsync_barrier", check(include, fewer, work)))
    return "".join(
        f"wrong outcome for {change!r}: {report or 'compatible'}\n"
        for change, expected, report in reports
        if (expected not in report if expected else report)
    )


def main():
    commands = {"check": check, "self-test": self_test, "describe": describe}
    if len(sys.argv) < 4 or sys.argv[1] not in commands:
        sys.exit(__doc__)
    if not shutil.which("abidiff"):
        sys.exit("abidiff is missing; run deploy/install-deps test")
    command = commands[sys.argv[1]]
    if command is not describe and not DESCRIPTIONS:
        sys.exit("there is no stored description in tests/compat/data")
    with tempfile.TemporaryDirectory() as work:
        text = command(Path(sys.argv[2]), exported(sys.argv[3:]), Path(work))
    print(text, end="")
    sys.exit(1 if text and command is not describe else 0)


if __name__ == "__main__":
    main()
