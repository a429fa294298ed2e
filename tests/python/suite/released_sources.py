"""Writes the digests of the functions of transformers that seqsync's shortcuts may replace.

    pip download --no-deps -d FOLDER transformers==VERSION      # for each supported release
    python tests/python/suite/released_sources.py FOLDER

Digests are only added, so a new release needs only its own wheel. First read how it has changed
these functions, since its digests declare that the shortcuts are still right.
"""

import ast
import collections
import functools
import re
import sys
import textwrap
import zipfile
from pathlib import Path

from seqsync.torch._models.transformers import released_sources, sources, window_loops

HEADER = '''"""The digests of functions in transformers {} to {}. See sources.py.

A key names the model and the function of which these are copies, or the model that has such a loop.
tests/python/suite/released_sources.py writes this file.
"""
'''
# All functions of these modules are recorded.
SHARED = """activations masking_utils modeling_flash_attention_utils integrations/flash_attention
integrations/flex_attention integrations/moe integrations/sdpa_attention""".split()
# Of these modules, only the methods whose names match.
METHODS = {
    "cache_utils": r"(Cache|Dynamic(Cache|Layer|SlidingWindowLayer))\.update",
    "trainer": r"Trainer\.(training_step|prediction_step|compute_loss|_prepare_inputs?)",
}
EAGER = "eager_attention_forward"
# The functions that have a shortcut. If two have one source, the first one counts.
ORIGINALS = [
    *((model, EAGER) for model in "llama gemma2 gpt_oss whisper gpt_neox opt gpt2".split()),
    ("llama", "LlamaMLP.forward"),
    ("llama", "LlamaRMSNorm.forward"),
    ("bloom", "BloomAttention.forward"),
    ("mpt", "MptAttention.forward"),
]
# The parts of a model's file that may be such a function, a copy of one, or experts.
RELEVANT = re.compile(
    rf"^def ({EAGER}|build_alibi_tensor)\(|^class (\w*(MLP|RMSNorm)|(Bloom|Mpt)Attention)\("
    r"|^@use_experts_implementation|self\.down_proj\(self\.act_fn\(|self\.variance_epsilon\)",
    re.MULTILINE | re.IGNORECASE,
)
UNCALLED = "__init__", "_init_weights", "reset_parameters", "extra_repr"
OTHER = "other"


@functools.cache
def parsed(text):
    """Returns each function's definition and tree. Most texts recur in many releases."""
    functions = sources.functions_of(ast.parse(text))
    return [(sources.describe(name, node), node) for _, name, node in functions]


def parts_of(text):
    """Returns the source of each class and function by name. Parsing all would take 30 minutes."""
    pattern = r"^(?:@.*\n(?:[ )].*\n)*)*(?:class|def) (\w+).*\n(?:(?:[ )#].*)?\n)*"
    return {match[1]: match[0] for match in re.finditer(pattern, text, re.MULTILINE)}


def functions_of_model(text):
    """Yields the relevant functions of a model's file, and those that they name."""
    if "def forward" not in text:
        return
    if re.search(r"^ +class \w*(MLP|RMSNorm)\(", text, re.MULTILINE):  # under a condition
        yield from ((x, node) for x, node in parsed(text) if node.name == "forward")
    parts = parts_of(text)
    pending = [name for name, part in parts.items() if RELEVANT.search(part)]
    seen = set(pending)
    while pending:
        for definition, node in parsed(parts[pending.pop()]):
            if node.name in UNCALLED:
                continue
            yield definition, node
            names = {name for name, *_ in definition.references if name in parts} - seen
            seen |= names
            pending += (name for name in names if not name[0].isupper())


@functools.cache
def behaviour(function):
    """Returns what is equal for copies. They may differ in defaults, which callers override."""
    return sources.digest_of([[x.arg for x in function.args.args], sources.body_of(function)])


def labelled(wheel):
    """Yields a label and a digest for each relevant function of a release."""

    def read(module):
        path = f"transformers/{module}.py"
        return wheel.read(path).decode() if path in wheel.NameToInfo else ""

    labels = {}
    for model, name in ORIGINALS:
        if model == "gpt2" and version_of(wheel.filename) < [5]:  # it then reads its module
            continue
        for definition, node in functions_of_model(read(f"models/{model}/modeling_{model}")):
            if definition.name == name:
                labels.setdefault(behaviour(node), f"{model} {name}")
    for path in wheel.namelist():
        if re.fullmatch(r"transformers/models/.+/(?!modular_|modeling_(tf|flax)_)\w+\.py", path):
            for definition, node in functions_of_model(wheel.read(path).decode()):
                yield labels.get(behaviour(node), OTHER), definition.digest

    for module in SHARED:
        yield from ((OTHER, definition.digest) for definition, _ in parsed(read(module)))
    for module, pattern in METHODS.items():
        for _, name, node in sources.functions_of(ast.parse(read(module))):
            if re.fullmatch(pattern, name):
                yield OTHER, sources.describe(name, node).digest
    for model, _ in window_loops.LOOPS:
        tree = ast.parse(read(f"models/{model}/modeling_{model}"))
        for _, _, node in sources.functions_of(tree):
            if digest := window_loops.digest_of_loop(node):
                yield f"{model} loop", digest


def version_of(path):
    return [int(number) for number in Path(path).name.split("-")[1].split(".")]


def main(folder):
    known = {x: label for label, text in released_sources.DIGESTS.items() for x in text.split()}
    versions = re.findall(r"\d+\.\d+\.\d+", released_sources.__doc__ or "")
    versions = [list(map(int, version.split("."))) for version in versions]
    for path in sorted(Path(folder).glob("transformers-*.whl"), key=version_of, reverse=True):
        versions.append(version_of(path))
        with zipfile.ZipFile(path) as wheel:
            for label, digest in labelled(wheel):
                if known.get(digest, OTHER) == OTHER:
                    known[digest] = label

    by_label = collections.defaultdict(list)
    for digest, label in sorted(known.items()):
        by_label[label].append(digest)
    ends = (".".join(map(str, end(versions))) for end in (min, max))
    lines = [HEADER.format(*ends), "DIGESTS = {"]
    for label, digests in sorted(by_label.items()):
        text = textwrap.indent(textwrap.fill(" ".join(digests), 92), " " * 8)
        lines.append(f'    "{label}": """\n{text}\n    """,')
    Path(released_sources.__file__).write_text("\n".join([*lines, "}\n"]))


if __name__ == "__main__":
    main(*sys.argv[1:])
