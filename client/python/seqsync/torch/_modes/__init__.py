"""Has the side modes: `turns`, `per_rank_batches="separate"` and `Elastic`."""
