"""Lets the ranks of a run find each other, and starts their private daemons.

Every session comes here through `launch.py`:

    launch.py       starts one daemon for each node, or names the run on shared daemons
    rendezvous.py   the store in which the ranks meet
    local_store.py  a store without a port, for the ranks of one host
    identity.py     tells two runs on one host and port apart
    supervisor.py   the program that owns a private daemon

`same_variable.py` checks, in such a store, that SEQSYNC_SPLIT has reached all ranks.
`attempt.py` keeps the keys of a restarted job apart from the earlier ones.

Under SEQSYNC_SPLIT=single, `gpus.py` finds the allowed GPUs, and `helpers.py` starts the helpers.
`keeper.py` is the program that owns one of them.

`seqsync-run`, the launcher of elastic jobs in `seqsync/run.py`, also uses these:

    run_options.py  its flags
    admission.py    decides whether a launcher may join a run
    nodes.py        the nodes of the run
    progress.py     how far the workers have come
"""
