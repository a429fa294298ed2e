"""Lets one rank read a sharded tensor while the others do not, as in logging on rank 0.

after.py        operators after the call or in a hook
reads.py        asks the other ranks for their shards, and answers them
shards.py       a shard that another rank may ask for
script_hook.py  the time during which a hook of the script runs
"""
