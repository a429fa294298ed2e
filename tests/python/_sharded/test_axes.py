"""An operator that leaves an axis alone gives the numbers of one process, and gathers nothing."""

import functools
import itertools
from typing import NamedTuple
from unittest import mock

import pytest
import torch
from support.parity import error
from support.sharded.calls import host, split
from torch import nn
from torch.nn import functional as F
from torch.nn.utils import rnn
from torch.utils._pytree import tree_leaves

from seqsync.torch import explain, local_part, parallelize, whole
from seqsync.torch._sharded.call import SplitCall, running
from seqsync.torch._sharded.interop.entry import wrap_whole
from seqsync.torch._sharded.rules.axes import _ROWS, TABLE
from seqsync.torch._sharded.semantics.geometry import same_order
from seqsync.torch._sharded.tensor import redistribute

ORDER = torch.tensor([2, 0, 3, 1])


def on_first_rank(x, axes):
    """The other ranks have empty shards."""
    ranks = torch.zeros([x.shape[axis] for axis in axes], dtype=torch.long)
    call = running.call
    return redistribute(wrap_whole(call, x), call, axes, call.placement(ranks))


def in_blocks(x, axes):
    return split(x, axes, 1)


def wrapped(x, _):
    return wrap_whole(running.call, x)


class Case(NamedTuple):
    name: str
    function: object
    x: torch.Tensor
    axes: tuple
    deal: object = in_blocks
    weights: tuple = ()
    shares: tuple = ()  # of the first result, that a rank may have
    gathers: bool = False  # whether the operator `name` does
    tolerance: float = 1e-9
    counts_all: bool = False  # the gathers of other operators too, which its rule may call


def run(case, deal):
    torch.manual_seed(1)
    return tree_leaves(case.function(deal(case.x, case.axes)))


def with_gradients(case, results):
    terms = [y.sin().real.sum() for y in results if y.requires_grad]
    grads = torch.autograd.grad(sum(terms), [case.x, *case.weights]) if terms else ()
    return map(as_real, (*results, *grads))


def check(cases):
    """Compares values, strides and gradients. One call of a model runs all cases."""
    outcomes, gathers = [], []

    def run_all():
        for case in cases:
            gathers.clear()
            results = run(case, case.deal)
            first = results[0]
            share = local_part(first).numel() / first.numel()
            has_gathered = bool(gathers) if case.counts_all else case.name in gathers
            outcomes.append(([*map(whole, results)], first.stride(), share, has_gathered))

    with mock.patch.object(SplitCall, "count_gather", lambda x, _: gathers.append(x.operator)):
        host()(run_all)
    wrong = []
    for case, (actual, strides, share, has_gathered) in zip(cases, outcomes, strict=True):
        where = f"{case.name}, split along {case.axes} by {case.deal.__name__}"
        expected = run(case, lambda x, _: x.clone())
        if has_gathered != case.gathers or share not in (case.shares or [share]):
            wrong.append(f"{where}: {has_gathered=}, {share=}")
        if not same_order(expected[0].shape, strides, expected[0].stride()):
            wrong.append(f"{where}: {strides=} instead of {expected[0].stride()}")
        pairs = zip(with_gradients(case, actual), with_gradients(case, expected), strict=True)
        for ours, theirs in pairs:
            if not error(ours, theirs) <= case.tolerance:
                wrong.append(f"{where}: off by {error(ours, theirs)}")
    assert not wrong, "\n".join(wrong)


def as_real(x):
    return torch.view_as_real(x.resolve_conj()) if x.is_complex() else x.double()


def draw(*shape, dtype=torch.float64):
    torch.manual_seed(0)
    return torch.randn(shape, dtype=dtype, requires_grad=True)


def function_of(name):
    family, _, rest = name.partition("_")
    if family in ("fft", "linalg", "special"):
        return getattr(getattr(torch, family), rest)
    return getattr(F, name, None) or getattr(torch, name, None) or getattr(torch.Tensor, name)


def unpool(f, x):
    ndim = int(f.__name__[-2])
    return f(*getattr(F, f"max_pool{ndim}d")(x, 2, return_indices=True), 2)


def definite(x):
    return x @ x.mT + torch.eye(4)


def window(x):
    return torch.hamming_window(4, dtype=x.dtype)


# How to call an operator on an `x` of [4, 4, 4, 4]. By default, that is its only argument.
CALLS = {
    """softmax log_softmax softmin special_softmax special_log_softmax cumsum cumprod cummax cummin
    logcumsumexp argmax argmin prod median count_nonzero nanmedian fft_fftshift
    fft_ifftshift special_logsumexp""": lambda f, x: f(x, 2),
    "cumsum_ cumprod_": lambda f, x: f(x * 2, 3),
    "slice_scatter": lambda f, x: f(x, x[:, :, :2].cos(), 2, 1, 3),
    "isin": lambda f, x: f(x.detach().round(), ORDER),
    "index_fill_": lambda f, x: f(x * 2, 3, ORDER[:2], 0.5),
    "scatter_reduce_": lambda f, x: f(x * 2, 3, x.argsort(3) // 2, x.cos(), "sum"),
    "aminmax": lambda f, x: f(x.detach(), dim=2),
    """topk kthvalue pixel_shuffle pixel_unshuffle channel_shuffle local_response_norm matrix_power
    linalg_matrix_power""": lambda f, x: f(x, 2),
    " ".join(name for name in TABLE if "pool" in name): lambda f, x: f(x, 2),
    "lp_pool1d lp_pool2d lp_pool3d": lambda f, x: f(x, 2, 2),
    "max_unpool1d max_unpool2d max_unpool3d": unpool,
    "quantile nanquantile": lambda f, x: f(x, 0.3, 2),
    "diff": lambda f, x: f(x, dim=2, prepend=x[:, :, :1].cos()),
    """cosine_similarity pairwise_distance linalg_vecdot""": lambda f, x: f(
        x, draw(4, 1, 4).detach()
    ),
    "cross linalg_cross": lambda f, x: f(x[..., :3], x[..., 1:].cos(), dim=-1),
    "gather": lambda f, x: f(x, 2, x.argsort(2)),
    "take_along_dim": lambda f, x: f(x, x.argsort(2), 2),
    "scatter scatter_add": lambda f, x: f(x, 2, x.argsort(2), x.cos()),
    "scatter_ scatter_add_": lambda f, x: f(x * 2, 3, x.argsort(3), x.cos()),
    "scatter_reduce": lambda f, x: f(x, 2, x.argsort(2) // 2, x.cos(), "mean"),
    "index_fill": lambda f, x: f(x, 2, ORDER[:2], 0.5),
    "index_copy": lambda f, x: f(x, 2, index=ORDER, source=x.cos()),
    "index_reduce": lambda f, x: f(x, 2, ORDER // 2, x.cos(), "mean"),
    "bucketize": lambda f, x: f(x, torch.linspace(-1, 1, 4, dtype=x.dtype)),
    " ".join(name for name in TABLE if name.endswith("fftn")): lambda f, x: f(x, dim=(1, 2)),
    "stft": lambda f, x: f(x.flatten(1), 4, window=window(x), return_complex=True),
    "istft": lambda f, x: f(torch.complex(x[:, 0, :3], x[:, 1, :3]), 4, window=window(x)),
    "bilinear": lambda f, x: f(x, x.cos(), draw(3, 4, 4).detach(), draw(3).detach()),
    "tril_ triu_": lambda f, x: f(x[..., None, None].repeat(1, 1, 1, 1, 2, 2)),
    "linalg_solve_triangular": lambda f, x: f(definite(x), x.cos(), upper=True),
    "cholesky_solve": lambda f, x: f(x, definite(x)),
    "logdet": lambda f, x: f(definite(x)),
}
CALL_OF = {name: call for names, call in CALLS.items() for name in names.split()}


def rows_of_the_table(splits, names=TABLE):
    cases = []
    for name, (axes, deal) in itertools.product(names, splits):
        function = functools.partial(CALL_OF.get(name, lambda f, x: f(x)), function_of(name))
        x = draw(4, 4, 4) if "pool1d" in name else draw(4, 4, 4, 4)
        cases.append(Case(name, function, x, axes, deal))
    check(cases)


@pytest.mark.oldest
def test_each_row_of_the_table(ranks):
    first_names = [names.split()[0] for names in _ROWS]
    ranks(rows_of_the_table, [((2,), in_blocks)], first_names)


@pytest.mark.prerelease
def test_each_operator_of_the_table_with_each_split(ranks):
    splits = [((2,), in_blocks), ((0,), on_first_rank), ((0, 1), on_first_rank)]
    ranks(rows_of_the_table, splits, workers=3)


def write_to_diagonal(x):
    y = x * 2
    y.diagonal(0, -2, -1).mul_(3)
    return y


def other_rules():
    """The tokens are along axis 1 of `x`."""
    x, weight, table = draw(2, 6, 4, 4), draw(4, 4, 3), draw(4, 3)
    bins = torch.linspace(-1, 1, 5, dtype=x.dtype)

    def rows(x):
        return x.flatten(0, 1).flatten(1)

    def bags(x):
        ids = rows(x).argsort(1) // 4
        return F.embedding_bag(ids, table, mode="sum", per_sample_weights=rows(x))

    def cosine_loss(x):
        return F.cosine_embedding_loss(rows(x), rows(x).cos(), torch.tensor([1, -1] * 6))

    functions = [
        ("tensordot", lambda x: torch.tensordot(x, weight), weight),
        ("tensordot", lambda x: torch.tensordot(x, weight, ([-1, 2], [0, 1])), weight),
        ("tensordot", lambda x: torch.tensordot(weight, x, ([0], [2])), weight),
        ("inner", lambda x: torch.inner(x, table.T), table),
        ("outer", lambda x: torch.outer(rows(x)[:, 0], table[0]), table),
        ("dot", lambda x: torch.dot(rows(x)[:, 0], rows(x)[:, 1])),
        ("diagonal", lambda x: x.diagonal(1, 3, 2)),
        ("linalg_diagonal", torch.linalg.diagonal),
        ("mul_", write_to_diagonal),
        ("diag_embed", torch.diag_embed),
        ("diag_embed", lambda x: torch.diag_embed(x, -1, 3, 0)),
        ("searchsorted", lambda x: torch.searchsorted(bins, x)),
        ("searchsorted", lambda x: torch.searchsorted(x.sort().values, x.cos(), right=True)),
        ("linalg_matrix_norm", torch.linalg.matrix_norm),
        ("mH", lambda x: torch.complex(x, x.cos()).mH),
        ("atleast_3d", lambda x: torch.atleast_3d(rows(x))),
        ("dsplit", lambda x: x.dsplit(2)),
        ("hstack", lambda x: torch.hstack([x, x.cos()])),
        ("dstack", lambda x: torch.dstack([x, x.cos()])),
        ("gumbel_softmax", lambda x: F.gumbel_softmax(x, 0.5, dim=2)),
        ("gumbel_softmax", lambda x: F.gumbel_softmax(x.mT, hard=True)),
        ("bernoulli_", lambda x: x * torch.empty_like(x).bernoulli_(0.5)),
        ("embedding_bag", bags, table),
        ("cosine_embedding_loss", cosine_loss),
        ("special_erfc", torch.special.erfc),
        ("__rshift__", lambda x: (10 * x).long() >> 1),
    ]
    splits = ((1,), in_blocks), ((0, 1), in_blocks), ((1,), on_first_rank)
    cases = [
        Case(name, function, x, axes, deal, weights, counts_all=True)
        for name, function, *weights in functions
        for axes, deal in splits
    ]
    # A product begins a split, or sums over the tokens. A split leaves an axis that is mixed.
    long = draw(1, 128, 4, 4)
    over_tokens = functools.partial(torch.tensordot, dims=([0, 1], [0, 1]))
    cases.append(Case("tensordot", lambda x: over_tokens(x, x.cos()), long, (1,), shares=[1]))
    cases.append(Case("tensordot", functions[0][1], long, (), wrapped, [weight], [0.5]))
    cases.append(Case("diagonal", lambda x: x.diagonal(0, 2, 3), x, (2,), shares=[0.5]))
    check(cases)


@pytest.mark.oldest
def test_products_diagonals_and_other_rules(ranks):
    ranks(other_rules)


def warp(x):
    return F.grid_sample(x, x[:, : x.ndim - 2].movedim(1, -1).sin(), align_corners=True)


def grids_and_losses():
    images, volume = draw(4, 3, 6, 4), draw(1, 3, 6, 4, 4)
    cases = [Case("grid_sample", warp, images, (axis,), shares=[0.5]) for axis in (0, 2)]
    cases.append(Case("grid_sample", warp, images, (0,), on_first_rank))
    # With one sample, a rank keeps its points and gathers the input.
    for split_axes in (2,), (2, 3):
        cases.append(Case("grid_sample", warp, volume, split_axes, shares=[0.5], gathers=True))
    # Only three samples can be split, and the result then moves to equal shards.
    norm = functools.partial(F.local_response_norm, size=2)
    cases.append(Case("local_response_norm", norm, draw(3, 8, 1), (1,), shares=[0.5]))
    for loss in F.soft_margin_loss, F.hinge_embedding_loss, F.poisson_nll_loss:
        function = functools.partial(loss, target=draw(6, 4).detach().sign().flip(0))
        cases.append(Case(loss.__name__, function, draw(6, 4), (0,)))
    check(cases)


def test_grid_sample_and_losses(ranks):
    ranks(grids_and_losses)


def twice(layer, x):
    """The second call goes on from the state of the first. Strides decide the dropout's mask."""
    y, state = layer(x.cos(), layer(x)[1])
    return y, F.dropout(y), state


def packed(layer, x):
    x = rnn.pack_padded_sequence(x, [2, 7, 4, 7, 1], enforce_sorted=False)
    y, state = layer(x, layer(x)[1])
    return y.data, rnn.pad_packed_sequence(y)[0], state


def two_steps(cell, x):
    return cell(x.cos(), cell(x))


def cases_of_layer(name, layer):
    batch = 0 if layer.batch_first else 1
    case = functools.partial(Case, name, weights=[*layer.double().parameters()])
    both, in_packs = functools.partial(twice, layer), functools.partial(packed, layer)
    for split_axes in (0,), (1,), (0, 1):
        yield case(both, draw(4, 4, 3), split_axes, shares=[0.5])
    yield case(both, draw(4, 4, 3), (batch,), on_first_rank)
    yield case(in_packs, draw(7, 5, 3), (0,), shares=[12 / 21, 9 / 21])
    # Two of three sequences lie on one rank, but only inside the layer.
    yield case(layer, draw(8, 3, 3) if batch else draw(3, 8, 3), (1 - batch,), shares=[0.5])
    yield case(layer, draw(2, 16, 3) if batch else draw(16, 2, 3), (), wrapped, shares=[0.5])
    yield case(layer, draw(4, 3), (0,), gathers=True)  # one sequence


def recurrent_layers():
    torch.manual_seed(0)
    cases = [
        *cases_of_layer("gru", nn.GRU(3, 4, 2, batch_first=True, bidirectional=True)),
        *cases_of_layer("lstm", nn.LSTM(3, 4, 2, bias=False, proj_size=2)),
        *cases_of_layer("rnn_relu", nn.RNN(3, 4, 2, "relu", dropout=0.5).eval()),
    ]
    cells = {"lstm_cell": nn.LSTMCell, "gru_cell": nn.GRUCell, "rnn_tanh_cell": nn.RNNCell}
    for name, kind in cells.items():
        cell = kind(3, 4).double()
        case = functools.partial(Case, name, functools.partial(two_steps, cell), draw(6, 3))
        cases.append(case((1,), weights=[*cell.parameters()], shares=[0.5]))
        cases.append(case((0,), on_first_rank, [*cell.parameters()]))

    # In float32, the CPU has a fused LSTM.
    x = draw(6, 4, 3, dtype=torch.float32)
    fused = functools.partial(twice, nn.LSTM(3, 4, batch_first=True))
    cases.append(Case("lstm", fused, x, (1,), shares=[0.5], tolerance=1e-5))
    cases.append(Case("gru", torch.autocast("cpu")(nn.GRU(3, 4)), x, (0,), tolerance=2e-2))
    cases.append(Case("lstm", nn.LSTM(3, 4, 2, dropout=0.5), x, (1,), gathers=True, tolerance=1e-5))
    check(cases)


@pytest.mark.oldest
def test_recurrent_layers_share_their_sequences(ranks):
    ranks(recurrent_layers)


class Rows(nn.GRU):
    def forward(self, x):
        return super().forward(x)[0].square().mean()


def reported_share():
    model = parallelize(Rows(8, 32))
    model(torch.ones(8, 64, 8)).backward()
    report = explain(model)
    assert report.split_share == 1 and 0.45 < report.activation_share < 0.6, report


def test_the_gates_count_as_activations_of_one_process(ranks):
    ranks(reported_share)


def dropout_between_layers():
    """Equal sequences get different masks on different ranks, and the ranks stay in step."""
    torch.backends.cudnn.enabled = False  # the mock lacks its recurrent kernels
    torch.manual_seed(0)
    layer = nn.RNN(3, 16, 2, dropout=0.5).cuda()
    x = torch.ones(4, 2, 3, device="cuda")

    def run_split():
        y, _ = layer(in_blocks(x, (0,)))
        assert local_part(y).shape == (4, 1, 16)
        return y

    model = host()
    y = whole(model(run_split))
    assert error(y[:, 0], y[:, 1]) > 0.1
    layer.eval()
    assert error(whole(model(run_split)), layer(x)[0]) < 1e-5
    return torch.cuda.get_rng_state().tolist()


@pytest.mark.prerelease
def test_dropout_between_recurrent_layers_on_gpus(gpus):
    first, second = gpus(dropout_between_layers)
    assert first == second
