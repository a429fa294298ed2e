"""`per_rank_batches="separate"`: data parallelism in which ranks help with long calls."""
