"""Jobs under a real Slurm."""
