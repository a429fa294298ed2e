"""Entries for fused losses."""
