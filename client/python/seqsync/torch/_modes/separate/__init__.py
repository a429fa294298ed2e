"""Implements `per_rank_batches="separate"`, in which ranks help with each other's long calls."""
