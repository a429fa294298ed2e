"""`seqsync-compare`: runs a command without and with SEQSYNC_SPLIT, and compares the two runs.

The command's process imports no PyTorch:

    command.py    the options, and the order of the runs
    runs.py       starts one run, follows it, and ends all its processes
    files.py      finds the files that a run has written
    measures.py   the differences, times and peaks of runs
    verdict.py    tells rounding from a fault, and names the fault
    report.py     the table, and the JSON of --report

In each process of a run, seqsync.pth starts `probe/`. Every rank writes what it sees to a file, in
the format of `records.py`. The manual page is deploy/man/seqsync-compare.1.
"""
