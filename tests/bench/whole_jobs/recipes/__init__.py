"""Data-parallel training scripts with random weights and data. They know nothing of seqsync.

Each is a program: `torchrun -m whole_jobs.recipes.sft --length 32768 --layers 36`.
"""
