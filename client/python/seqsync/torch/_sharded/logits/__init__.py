"""The logits of a language model, which are computed only when and where they are needed.

head.py         defers them
head_chunks.py  computes a function of them, a few rows at a time
trace.py        gives them their gradient if the script asks for it later
"""
