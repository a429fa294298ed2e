"""Measures the catalogue's video and speech models at real widths and long lengths."""
