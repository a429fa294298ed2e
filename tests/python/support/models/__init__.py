"""Shared code for the tests of parallelized models."""
