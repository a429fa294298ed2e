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
    earlier_tensors.py  which plain tensors existed before a pass
    operand_log.py   what the operators of a pass get besides sharded tensors
    operand_check.py checks that all ranks have computed with the same values
    unseen_writes.py refuses a write through `.data` between a call and its backward pass
    call.py          the state that the tensors of one model call share

The other folders each map their own files:

    semantics/       strides, views, writes and errors as in one process
    interop/         checkpoints, hooks, custom functions and the rules that users register
    offloading/      other libraries' checkpoints, and the backward hooks of block swapping
    kernels/         the fused kernels of other libraries
    compiled/        the graphs of torch.compile
    attention/       attention masks and their plans
    logits/          deferred logits
    lone_reads/      reads by one rank alone
    reporting/       the report on activations
"""
