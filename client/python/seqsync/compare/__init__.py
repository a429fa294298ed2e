"""`seqsync-compare`: runs a command without and with SEQSYNC_SPLIT, and compares the two runs.

The command's process imports no PyTorch:

    command.py     the options, and the order of the runs
    runs.py        starts one run, and follows it to its end
    _progress.py   prints how far the runs have come
    _processes.py  finds and ends the processes of a run
    _guard/        keeps a run from harming the files that existed before it
    files.py       finds the files that a run has written, if the guard is turned off
    measures.py    the differences, times and peaks of runs
    _tensors.py    the differences of single tensors
    verdict.py     tells rounding from a fault, and names the fault
    _benefit.py    says whether the peak of memory has fallen, or why not
    _codec.py      says by how much a codec of SEQSYNC_DAEMON_SUMS changes the weights
    report.py      the table, and the JSON of --report

In each process of a run, seqsync.pth starts `probe/`. Every rank writes what it sees to a file, in
the format of `records.py`. A helper of `single` is no rank there, and writes only its memory.
The manual page is deploy/man/seqsync-compare.1.
"""
