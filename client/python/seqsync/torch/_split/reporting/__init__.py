"""Tells the daemon of this rank's progress, from which `seqctl` shows the run as one job.

    training.py     counts the script's steps, batches and tokens
    activity.py     notices whether the rank computes, waits or does nothing
    sending.py      sends both on the run's job

`daemon/core/state/run.h` says how the daemon finds a late rank.
"""
