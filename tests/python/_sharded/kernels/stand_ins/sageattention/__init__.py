"""A stand-in with the signatures of SageAttention 2.2."""

from .core import *  # noqa: F403
