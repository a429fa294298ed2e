"""A stand-in with the signature of SageAttention 3."""

from .api import sageattn3_blackwell as sageattn3_blackwell
