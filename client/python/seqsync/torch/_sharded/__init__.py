"""A tensor that has the whole tensor's shape and holds this rank's shard.

It intercepts operators above autograd, so the backward pass runs on plain tensors. Every decision
follows from shapes, placements and whole values, which all ranks know alike. All ranks therefore
make the same collectives and build the same autograd graph, also when a checkpoint recomputes it.

Read these first, in this order:

    placement.py     which rank has each index of a split axis
    tensor.py        `Sharded`, with `from_local`, `to_local` and `full_tensor`
    dispatch.py      how an operator finds its rule
    operators.py     what a rule gets, and how to write one
    rules/           the rules, with a file for each kind of operator
    evaluate.py      runs the rule, or else the operator on whole tensors
    decisions.py     remembers what the rule has decided, for equal calls
    moves.py         the collectives that change a layout
    halos.py         a convolution of a shard and its halos
    call.py          the state that the tensors of one model call share

These make the tensor behave as in one process:

    geometry.py      predicts strides and views
    results.py       puts that prediction on the results of an operator
    writes.py        in-place operators
    views.py         updates views after a write
    foreign.py       the gradients of tensors from outside the model
    shape_errors.py  shows the whole shapes in the errors of operators
    tracebacks.py    removes seqsync's frames from errors

These follow it into code other than PyTorch's operators:

    entry.py         modules that get a plain tensor
    functions.py     custom autograd functions
    checkpoints.py   activation checkpoints
    offloading/      other libraries' checkpoints, and the backward hooks of block swapping
    block.py         checkpoints around the calls in a `split` block
    plain.py         hooks on plain tensors
    unpatched.py     a script's wrappers of PyTorch's functions
    kernels/         the fused kernels of other libraries
    traced.py        hooks and wrappers as nodes of a captured graph
    compiled/        the graphs of torch.compile
    custom.py        the rules that users register
    bypass.py        C++ code and `torch.vmap`

The others each serve one feature:

    attention masks            masks.py, scores.py
    deferred logits            head.py, head_blocks.py, trace.py
    reads by one rank alone    after.py, reads.py, shards.py, script_hook.py
    the report on activations  activations.py, observer.py
"""
