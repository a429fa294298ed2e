"""A stand-in with the signatures of SpargeAttn, as of December 2025."""

from .core import *  # noqa: F403
