"""The logits of a language model, which are computed only when and where they are needed.

head.py         defers them
combined.py     keeps them deferred with a LoRA, as stacked codebooks, and under writes
formula.py      says how they follow from the input and the weights of the head
copies.py       lets the chunks of one head share a copy of its weights
sizes.py        tells a head from other layers
head_chunks.py  computes a function of them, a few rows at a time
ctc.py          computes a CTC loss from a few of their columns
trace.py        gives them their gradient if the script asks for it later
"""
