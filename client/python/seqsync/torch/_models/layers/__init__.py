"""Finds the layers of a model, and runs those whose operators no rule can see."""
