"""SEQSYNC_SPLIT: data-parallel scripts and Trainers train in turns, with no changed line.

`_startup.py` installs these patches when the libraries are imported. Until a model is wrapped, they
import nothing of `seqsync.torch`, since launchers and data workers load them too. They hand each
model to `seqsync/torch/_split`, which runs the turns.

    session.py       the variable, and what this process has made of it
    sums.py          says in the log who sums the gradients
    wrappers.py      finds the models of a script, whose turns run inside their calls
    single.py        starts the helpers of a script for one GPU, and finds its models
    trainer.py       has Trainer's calls without gradients split too
    late_metrics.py  spares TRL's own SFT and DPO a replay
"""
