"""An edit of transformers' own files runs, and its releases keep their shortcuts."""

import ast
import contextlib
import inspect
import itertools
import textwrap

import pytest
import torch
import transformers
from support.gpus import warned
from support.parity import pair
from support.tiny_models import compare, text, tiny
from support.versions import has
from transformers import masking_utils
from transformers.integrations import sdpa_attention
from transformers.models.bloom import modeling_bloom as bloom
from transformers.models.llama import modeling_llama as llama
from transformers.models.mixtral import modeling_mixtral as mixtral

import seqsync.torch
from seqsync.torch._models.transformers import attention_functions, script_code, sources

pytestmark = pytest.mark.oldest
NUMBERS = itertools.count()


@contextlib.contextmanager
def edited(folder, function, old, new):
    """Gives `function` the code that it would have after an edit of its module's file."""
    function = inspect.unwrap(function)
    names = function.__globals__
    original, code = names["__file__"], function.__code__
    source = textwrap.dedent(inspect.getsource(function))
    assert old in source
    path = folder / f"edited_{seqsync.torch.rank()}_{next(NUMBERS)}.py"
    # All functions of the module move to the copy, as if it had been imported.
    with open(original) as file:
        lines = file.readlines()
    first = code.co_firstlineno - 1
    for number in range(first, first + source.count("\n")):
        lines[number] = lines[number].replace(old, new)
    path.write_text("".join(lines))
    codes = {x.co_firstlineno: x for x in code_objects(compile("".join(lines), path, "exec"))}
    owners = [names, *(vars(x) for x in names.values() if isinstance(x, type))]
    functions = {inspect.unwrap(x) for y in owners for x in y.values() if inspect.isfunction(x)}
    functions = filter(inspect.isfunction, {function, *functions})
    before = {x: x.__code__ for x in functions if x.__code__.co_filename == original}
    for each, code in before.items():
        each.__code__ = codes[code.co_firstlineno]
    names["__file__"] = str(path)
    attention_functions._recognize.cache_clear()
    yield
    names["__file__"] = original
    for each, code in before.items():
        each.__code__ = code
    attention_functions._recognize.cache_clear()


def code_objects(code):
    for inner in filter(inspect.iscode, code.co_consts):
        yield from code_objects(inner)
        if not inner.co_name.startswith("<"):
            yield inner


def edits(folder):
    eager = {"attn_implementation": "eager"}
    centered = "(x - x.mean(-2, True))"
    cases = [
        (eager, llama.eager_attention_forward, "* scaling", "* scaling * 9"),
        (
            eager,
            llama.repeat_kv,
            "return hidden_states.reshape",
            "return 2 * hidden_states.reshape",
        ),
        ({}, sdpa_attention.sdpa_attention_forward, "scale=scaling", "scale=9 * scaling"),
        (eager, masking_utils.causal_mask_function, "<= q_idx", "<= q_idx + 1"),
        (eager, masking_utils.eager_mask, "min_dtype)", "-1.0)"),
        ({}, llama.LlamaMLP.forward, "self.up_proj(x)", f"self.up_proj({centered})"),
        ({}, llama.LlamaRMSNorm.forward, "mean(-1, keepdim=True)", "mean((1, 2), keepdim=True)"),
    ]
    if has("transformers", "5.0"):
        experts = {"kind": "mixtral", "experts_implementation": "eager"}
        mixed = "return final_hidden_states", "return final_hidden_states.cumsum(0)"
        cases.append((experts, mixtral.MixtralExperts.forward, *mixed))
    if has("transformers", "5.2"):  # before which BLOOM has no shortcut
        cases += [
            ({"kind": "bloom"}, bloom.BloomAttention.forward, "alpha=self.", "alpha=2 * self."),
            ({"kind": "bloom"}, bloom.dropout_add, "residual + out", "residual + 2 * out"),
        ]
    for options, function, old, new in cases:
        torch.manual_seed(0)
        batch = text(1, 64)
        with warned() as texts:
            compare(*pair(tiny(**options)), batch)
        assert not texts
        with edited(folder, function, old, new), warned() as texts:
            models = pair(tiny(**options, initializer_range=0.1))
            for _ in range(2):
                compare(*models, batch)
        lines = [x for x in texts if "differs from the releases" in x]
        assert len(lines) == 1 and function.__name__ in lines[0], (function, lines)


def test_an_edit_runs_and_draws_one_line(ranks, tmp_path):
    ranks(edits, tmp_path)


def test_the_installed_release_is_known():
    """If this fails after a pin was raised, see suite/released_sources.py."""
    tables = transformers.AttentionInterface(), transformers.AttentionMaskInterface()
    names = "sdpa", "flash_attention_2", "flex_attention"
    with warned() as texts:
        script_code.in_replaced(*(table[name] for table in tables for name in names))
        for name in "training_step", "prediction_step", "compute_loss":
            assert sources.is_released(getattr(transformers.Trainer, name))
        assert sources.is_copy(mixtral.eager_attention_forward, "llama", "eager_attention_forward")
    assert not texts


def test_a_digest_follows_the_code_and_the_defaults_but_no_annotation():
    def digest(source):
        return sources.describe("f", ast.parse(source).body[0]).digest

    plain = digest("def f(x=0): return f'{x:>{x}}', None, []")
    assert plain == "5d90110d49"  # in every version of Python
    assert plain == digest("def f(x: int = 0) -> int: 'Text.'; return f'{x:>{x}}', None, []")
    assert plain != digest("def f(x=1): return f'{x:>{x}}', None, []")
