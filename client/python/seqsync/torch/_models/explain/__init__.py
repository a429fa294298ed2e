"""Counts how well the calls of a step are split, for `explain` and for warnings."""
