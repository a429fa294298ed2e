"""Runs the steps of a job for every mode: their plans, their attention and their gradients."""
