"""Turns a pattern into one that claims that the kernel keeps an axis apart which it mixes."""

import re

# These mix no axis, so only the term of their result can be wrong.
ELEMENTWISE = (
    "comfy_kitchen::dequantize_fp8-0",
    "comfy_kitchen::quantize_fp8-0",
    "geglu.LigerGELUMulFunction-0",
    "kl_div.LigerKLDivLossFunction-0",
    "modeling_bloom.GeLUFunction-0",
    "ops.SwiGLUFunction-0",
    "quant_primitives._Round-0",
    "swiglu.LigerSiLUMulFunction-0",
)


def with_wrong_letter(entry, pattern, shapes):
    """Returns the text of the wrong pattern, for a call whose operands have these `shapes`."""
    terms = {name: _fitting(pattern.terms[name], len(shape)) for name, shape in shapes.items()}
    first = next(iter(terms.values()))
    if entry in ELEMENTWISE:
        results = ["+"]
    elif capital := re.search("[A-Z]", first):
        terms, results = _split_tokens(terms, pattern.results, capital[0])
    else:
        terms, results = _split_features(terms, pattern.results, shapes)
    absent = {name: "/".join(each) for name, each in pattern.terms.items()}
    operands = " ".join(f"{name}:{term}" for name, term in (absent | terms).items())
    return f"{operands} -> {' '.join(results)} |{pattern.text.partition('|')[2]}"


def _fitting(alternatives, ndim):
    return next(term for term in alternatives if "..." in term or len(term) == ndim)


def _split_tokens(terms, results, capital):
    """bTh* and bKh* become *z**. With the other letters, the rule could still split heads."""

    def changed(term):
        return re.sub("[A-Z]", "z", re.sub("[a-z]", "*", term))

    wrong_results = [changed(term) if capital in term else "_" for term in results]
    return {name: changed(term) for name, term in terms.items()}, wrong_results


def _split_features(terms, results, shapes):
    """...* becomes **z. The other letters have to go, or the tokens would just stay split."""
    first = next(iter(shapes))
    leading = "*" * (len(shapes[first]) - len(terms[first].replace("...", "")))

    def operand(name):
        shape = shapes[name]
        has_features = terms[name].endswith("*") and shape[-1] == shapes[first][-1]
        return "*" * (len(shape) - 1) + "z" if has_features else "*" * len(shape)

    def result(term):
        if term.endswith("*"):
            return "*" * (len(term.replace("...", leading)) - 1) + "z"
        return term if term == "+" else "_"

    return {name: operand(name) for name in terms}, [result(term) for term in results]
