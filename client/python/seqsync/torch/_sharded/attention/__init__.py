"""Attention masks, and the plans that follow from them. The rules of attention are in `rules/`.

masks.py      recognizes the masks that the planner knows
documents.py  describes them with a few numbers for each document
scores.py     hides keys by lowering their scores
planning.py   has the daemon plan a mask
"""
