"""Makes a sharded tensor behave as the whole tensor does in one process.

geometry.py      predicts strides and views
results.py       puts that prediction on the results of an operator
subscripts.py    spells out the index of `x[index]`
writes.py        in-place operators
views.py         updates views after a write
foreign.py       the gradients of tensors from outside the model
shape_errors.py  shows the whole shapes in the errors of operators
tracebacks.py    removes seqsync's frames from errors
"""
