"""Each public operator of PyTorch has a rule, is pointwise, or is listed with why it gathers."""

import fnmatch

import pytest
import torch

from seqsync.torch._sharded.dispatch import look_up
from seqsync.torch._sharded.operators import BY_NAME

# The names are those that `explain` prints. `*` stands for any text.
GATHERING = {
    "It hands all values to Python, or exposes the memory.": """
        __array__ __array_wrap__ __bool__ __complex__ __contains__ __cuda_array_interface__
        __deepcopy__ __dlpack__ __float__ __format__ __index__ __int__ __nonzero__ __reduce_ex__
        __repr__ __setstate__ allclose apply_ as_strided* const_data_ptr data_ptr equal is_nonzero
        is_set_to is_shared item map2_ map_ module_load numpy pin_memory record_stream resize* set_
        share_memory_ storage* tolist untyped_storage""",
    "It is no operator on a tensor's values, or serves only weights.": """
        align_as align_to autocast fake_quantize_per_channel_affine grad_dtype is_distributed is_ipu
        is_maia is_vulkan name norm_except_dim refine_names register_post_accumulate_grad_hook
        rename rename_ sym_* volatile""",
    "It is for sparse or quantized tensors, or for other devices.": """
        *col_indices* *row_indices* choose_qparams_optimized coalesce dense_dim dequantize dsmm
        fbgemm_* fused_moving_avg_obs_fake_quant hsmm indices* int_repr ipu is_coalesced mtia
        native_norm q_* qscheme quantize_* quantized_* saddmm smm sparse_* sspaddmm to_dense
        to_mkldnn to_sparse values* xpu""",
    "It changes a shape or a history in place, which a sharded tensor cannot follow.": """
        detach_ squeeze_ swapaxes_ swapdims_ t_ transpose_ unsqueeze_""",
    "The shape of its result depends on the values.": """
        argwhere bincount masked_select nonzero unique unique_consecutive""",
    "It reads or writes at any position, or mixes all axes.": """
        block_diag cartesian_prod combinations corrcoef cov diag diagflat dist fill_diagonal_
        hash_tensor histc histogram* index index_put index_put_ kron masked_scatter_ meshgrid
        nonzero_static pdist put put_ take trace""",
    "Its random numbers depend on the values or the order of all elements.": """
        alpha_dropout bernoulli binomial feature_alpha_dropout feature_dropout fractional_max_pool*
        multinomial poisson""",
    "It raises for some values, and would do so on one rank only.": """
        cholesky cholesky_inverse gaussian_nll_loss geqrf inverse linalg_cholesky* linalg_cond
        linalg_eig* linalg_inv* linalg_ldl_* linalg_lstsq linalg_lu* linalg_matrix_power
        linalg_matrix_rank linalg_matrix_sqrth linalg_pinv linalg_polar linalg_qr linalg_solve
        linalg_solve_ex linalg_svd* linalg_tensorinv linalg_tensorsolve lobpcg lu lu_* matrix_power
        nuclear_norm pca_lowrank pinverse qr svd* triangular_solve""",
    "It is a backend's or a compiler's form of an operator that has a rule.": """
        alias_copy batch_norm_* convolution detach_copy diagonal_copy diagonal_scatter expand_copy
        frobenius_norm grid_sampler_?d miopen_* narrow_copy native_*_norm native_channel_shuffle
        native_dropout permute_copy select_copy select_scatter slice_copy slice_inverse split*_copy
        squeeze_copy t_copy transpose_copy unbind_copy unfold_copy unsafe_* unsqueeze_copy
        view*_copy""",
    "Its operands have one row for each sample, and so are small.": """
        affine_grid affine_grid_generator margin_ranking_loss multi_margin_loss multilabel_*
        triplet_margin_*""",
    "The meta device predicts other strides than its kernel gives.": """
        fft_hfft2 fft_hfftn fft_ihfft2 fft_ihfftn""",
    "It could be split, but is rare in models of long sequences.": """
        __reversed__ addbmm addbmm_ addmm_ addmv addmv_ addr addr_ baddbmm_ chain_matmul conv_tbc
        gradient index_reduce_ linalg_householder_product linalg_multi_dot linalg_vander orgqr ormqr
        renorm renorm_ sum_to_size unravel_index""",
}
PATTERNS = " ".join(GATHERING.values()).split()


def is_listed(name):
    return any(fnmatch.fnmatchcase(name, pattern) for pattern in PATTERNS)


@pytest.mark.oldest
def test_each_public_operator_has_a_rule_or_a_reason():
    groups = torch.overrides.get_overridable_functions().values()
    entries = [look_up(function) for group in groups for function in group]
    assert len(entries) > 1000
    names = {entry.name for entry in entries if not (entry.rule or entry.query)}
    public = {name for name in names if not name.startswith("_") or name.endswith("__")}
    unlisted = sorted(name for name in public if not is_listed(name))
    assert not unlisted, f"give these a rule, or list them: {' '.join(unlisted)}"


def test_no_operator_with_a_rule_is_listed():
    assert list(filter(is_listed, BY_NAME)) == []
