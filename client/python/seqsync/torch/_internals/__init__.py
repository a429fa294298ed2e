"""What seqsync uses of PyTorch's private names, and the versions that have them.

    private_names.py  the table of these names, and what each feature does without one
    versions.py       the oldest and the newest tested versions
    compat.py         autograd, modules, dispatch, DDP and FSDP2
    tree.py           the modules and the weights of a model
    profiling.py      the state of a running profiler, for another thread
    fsdp1.py          the structure and the options of FSDP1
    fsdp1_state.py    what FSDP1 keeps between a forward and a backward pass
    dynamo.py         how Dynamo captures a graph of sharded tensors
    dynamo_nodes.py   single nodes of such a graph
    dynamo_loops.py   the loops that such a graph leaves out
    symbolic.py       tensors without values, and sizes that are symbols

Import the last four only where the user compiles, since they import Dynamo.
"""
