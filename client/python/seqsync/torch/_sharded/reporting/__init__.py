"""Counts the activations that `explain` reports.

activations.py  what a call keeps, and what one process would keep
observer.py     which operators ran on shards
"""
