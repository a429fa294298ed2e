"""Keeps the runs of `seqsync-compare` from harming the files that existed before them.

seccomp.py    has the kernel hold each system call that could change a file or start a program
limits.py     says where that filter is missing, so that the command must not run
changes.py    says what such a call would do, and to which path
guard.py      lets the call go on, perhaps after a copy, or holds it until the run is ended
copies.py     keeps the copies, and puts the old files back
reads.py      finds out whether a run reads what an earlier run has written
saves.py      finds out whether a save is still in progress
"""
