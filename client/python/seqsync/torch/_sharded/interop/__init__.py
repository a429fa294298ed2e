"""Follows a sharded tensor into code other than PyTorch's operators.

entry.py           modules that get a plain tensor
functions.py       custom autograd functions
checkpoints.py     activation checkpoints
block.py           checkpoints around the calls in a `split` block
plain.py           hooks on plain tensors
inner_backward.py  backward passes inside the model's call
grids.py           `torch.meshgrid` in a video VAE
new_memory.py      `torch.empty` in a split call
unpatched.py       a script's wrappers of PyTorch's functions
traced.py          hooks and wrappers as nodes of a captured graph
custom.py          the rules that users register
native.py          C++ extensions and Triton kernels, under SEQSYNC_SPLIT
bypass.py          other C++ code, and `torch.vmap`
xformers.py        xformers' attention, as one operator
"""
