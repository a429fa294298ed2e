"""Shared code for the tests of Trainer, TRL, accelerate and DeepSpeed."""
