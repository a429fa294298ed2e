"""The arithmetic of attention."""
