"""Implements SEQSYNC_SPLIT=single: the model's Python runs once, and helpers run only operators.

    y = F.linear(x, weight)     # in the script; `x` is sharded

The script sends an *order* for this operator and broadcasts `weight`. All ranks then run the rule
of `_sharded`. Only split tensors are shared. All that is whole belongs to the script, and reaches
the helpers when an order needs it. So they have no model and no code that could become stale.

Each of these files imports only those above it. Start reading at calls.py and operators.py.

    process.py          the state of this process, and the numbers by which ranks name objects
    settings.py         the modes and settings that go along with an order
    patches.py          finds the patches and modes that would act on the script's shard alone
    overlap.py          broadcasts a weight while the operators before it run
    copies.py           the helpers' copies of large plain tensors, and which of them they keep
    messages.py         sends one message to the helpers
    helper.py           obeys the messages, in a helper
    libraries.py        lets the helpers import a library's kernel
    signals.py          frees the script for its handler of a signal, if a helper hangs
    gpu_thread.py       runs a backward pass on autograd's thread for the GPU
    backward.py         lets the script's backward pass lead those of the helpers
    operands.py         moves plain tensors into an order and out of it, with their gradients
    arguments.py        pickles the arguments of an order
    orders.py           runs a function on all ranks, and hands its results to the script
    table_rows.py       sends each helper only its rows of a large table
    alone.py            runs code in the script alone, on gathered tensors
    hooks.py            the script's hooks on gradients, and its reads of them
    kernels.py          the kernels of other libraries, and the rules that users register
    flex.py             FlexAttention, with the functions that the script passes to it
    operators.py        PyTorch's operators, and where a split begins
    model_code.py       surrounds the model's code in a call and in a recomputation
    checkpoints.py      activation checkpoints
    leader.py           the entry points that `_sharded` hands over to this folder
    resting.py          gives NCCL's memory back while no model needs it
    shares.py           divides a call among GPUs of unequal memory or speed
    job.py              starts the job of the script and its helpers, and replaces lost helpers
    decision.py         says whether a call is split
    split_call.py       runs one split call
    convolutions.py     finds the long calls of convolutional encoders and decoders
    calls.py            finds the script's models and their calls

`seqsync/integrations/split/single.py` starts the helpers, before PyTorch is loaded.
"""
