"""Counts the activations and the FLOPs that `explain` reports.

activations.py       what a call keeps, and what one process would keep
attention_memory.py  what attention keeps in one process
flops.py             why FLOPs ran whole, and how evenly the others were split
footprint.py         the peak of a step's activations
observer.py          which operators ran on shards
"""
