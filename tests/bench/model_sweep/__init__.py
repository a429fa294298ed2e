"""A catalogue of tiny models, and the benchmark that compares them with one process."""
