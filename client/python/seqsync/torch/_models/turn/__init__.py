"""Has what the turns of SEQSYNC_SPLIT and those of `turns` share. Start at adapter.py."""
