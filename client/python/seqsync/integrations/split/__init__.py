"""SEQSYNC_SPLIT: accelerate scripts and Trainers train in turns, with no changed line.

`_startup.py` installs these patches when the libraries are imported. Until the first turn, they
import nothing of `seqsync.torch`, since launchers and data workers load them too.

    session.py       the variable, the prepared objects and the running turns of this process
    accelerator.py   has `Accelerator` accumulate over the turns
    loaders.py       has a training loader yield the batches of the whole group
    trainer.py       repeats the steps of Trainer instead
"""
