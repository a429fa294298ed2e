"""The explicit API, its autograd functions and gradient averaging."""
