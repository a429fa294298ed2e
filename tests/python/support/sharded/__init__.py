"""Shared code for the tests of sharded tensors."""
