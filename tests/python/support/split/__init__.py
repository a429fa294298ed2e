"""Shared code for the tests of SEQSYNC_SPLIT."""
