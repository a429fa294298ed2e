"""Entries for fused norms."""
