"""Recognizes the methods of a tensor that are no operators, for subclasses that have no memory."""

from __future__ import annotations

from typing import Any

# The methods and properties that reach a tensor's memory without an operator.
READ_MEMORY = """__repr__ __format__ __reduce_ex__ __deepcopy__ __array__ __dlpack__ tolist numpy
    __cuda_array_interface__ data_ptr const_data_ptr untyped_storage storage is_shared
    share_memory_ apply_ map_ as_subclass""".split()


def name_of(func: Any) -> str:
    """Returns the name of a function or a property. That of an assignment ends with "="."""
    name = getattr(func, "__name__", "")
    if name not in ("__get__", "__set__"):
        return name
    descriptor = getattr(func.__self__, "fget", func.__self__)
    return f"{descriptor.__name__}{'=' if name == '__set__' else ''}"
