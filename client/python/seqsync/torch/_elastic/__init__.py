"""Recovery from failed workers and daemons."""
