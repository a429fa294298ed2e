"""Prints docs/reference/api.md, which it generates from the public docstrings."""

import inspect
import re
import textwrap

import seqsync
import seqsync.torch

HEAD = """# Python API

This page is generated from the docstrings with `python tests/docs/api.py > docs/reference/api.md`.
A script under [`SEQSYNC_SPLIT`](../guide/existing-trainers.md) needs none of it. Most others need
only `parallelize` and `rank`, as the [tutorial](../parallelize/tutorial.md) shows.
`Context`, `Step` and `Mask` form the [explicit API](../parallelize/explicit-api.md).

*Collective* means that all ranks make the call, in the same order. Any call that communicates
raises `seqsync.Error` if another rank fails or does not arrive in time. Python's `help()` has an
example for most names, and all their arguments, results and errors: `help(seqsync.torch.verify)`.
"""
LISTS = {"Args": "Arguments", "Raises": "Raises", "Attributes": "Attributes"}
EXPLICIT_API = seqsync.torch.Context, seqsync.torch.Step, seqsync.torch.Mask
# Other pages refer to the arguments or results of these. For the rest, `help()` has them.
IN_FULL = "parallelize", "register_rule", "Speeds"


def entries():
    """(heading level, name, object) for all public objects."""
    order = "parallelize split unsplit explain verify token_log_probs".split()
    order += "whole local_part shard register_rule".split()
    order += "rank world_size data_parallel_rank data_parallel_size share_random_state".split()
    order += "Elastic Context Step Mask Speeds".split()
    names = sorted(seqsync.torch.__all__, key=order.index)
    for module, listed in ((seqsync.torch, names), (seqsync, seqsync.__all__)):
        for name in listed:
            value = getattr(module, name)
            yield 2, f"{module.__name__}.{name}", value
            for member in vars(value) if inspect.isclass(value) else ():
                found = getattr(value, member)
                if member[0] != "_" and (callable(found) or isinstance(found, property)):
                    yield 3, f"{name}.{member}", found


def parameters(value):
    """Those that users pass. They get a Step or a Mask from other calls."""
    if isinstance(value, property) or value in (seqsync.torch.Step, seqsync.torch.Mask):
        return None
    found = inspect.signature(value).parameters.values()
    return [p.replace(annotation=p.empty) for p in found if p.name != "self"]


def sections(value):
    """The text before the first section, and the sections by title."""
    text, *rest = re.split(r"\n\n(\w+):\n(?=    )", inspect.getdoc(value))
    return text, dict(zip(rest[::2], map(textwrap.dedent, rest[1::2]), strict=True))


def examples():
    """The code of each docstring's example, by the name of its object."""
    titled = {name: sections(value)[1] for _, name, value in entries()}
    return {name: each["Example"] for name, each in titled.items() if "Example" in each}


def items(section):
    """The term and the description of each entry of a section such as Args."""
    return [item.split(": ", 1) for item in re.split(r"\n(?! )", section)]


def bullet(text, indent=""):
    words = " ".join(text.split())
    return textwrap.fill(
        words,
        width=120,
        initial_indent=f"{indent}- ",
        subsequent_indent=f"{indent}  ",
        break_on_hyphens=False,
    )


def list_entry(term, description):
    """Lines of the description that start with a dash become a nested list."""
    text, *choices = re.split(r"\n +- ", description)
    lines = [bullet(f"`{term}`: {text}")]
    lines += [bullet(choice, indent="  ") for choice in choices]
    return "\n".join(lines)


def signature(name, value):
    """Returns the name without its owner, and with its parameters if users pass any."""
    short_name = name.rpartition(".")[2]
    if (listed := parameters(value)) is None:
        return short_name
    return f"{short_name}{inspect.Signature(listed)}".replace("'", '"')


def summary(cls):
    """Lists the members of a class, each with the first line of its docstring."""
    lines = []
    for _, name, value in entries():
        if name.startswith(f"{cls.__name__}."):
            first_line = inspect.getdoc(value).splitlines()[0]
            lines.append(f"- `{signature(name, value)}`: {first_line}")
    return "\n".join(lines)


def render():
    parts = [HEAD.strip()]
    summarized = tuple(f"{cls.__name__}." for cls in EXPLICIT_API)
    for level, name, value in entries():
        if name.startswith(summarized):
            continue
        parts.append(f"{'#' * level} {name}")
        if parameters(value) is not None:
            call = signature(name, value)
            parts.append(f"```python\n{textwrap.fill(call, 100, subsequent_indent='    ')}\n```")
        text, titled = sections(value)
        if value in EXPLICIT_API:
            text += f"\n\n{summary(value)}"
        if name.removeprefix("seqsync.torch.") not in IN_FULL:
            titled = {}
        titled.pop("Example", None)
        parts.append(text)
        for title, body in titled.items():
            if title in LISTS:
                rows = "\n".join(list_entry(term, meaning) for term, meaning in items(body))
                parts.append(f"**{LISTS[title]}**\n{rows}")
            else:
                parts.append(f"**{title}:** {body}")
    return "\n\n".join(parts) + "\n"


if __name__ == "__main__":
    print(render(), end="")
