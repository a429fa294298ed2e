"""Splits the calls inside a turn of SEQSYNC_SPLIT. Start at adapter.py."""
