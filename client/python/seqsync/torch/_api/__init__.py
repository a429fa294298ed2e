"""Has the public functions of `seqsync.torch`, each in a file of its name or of its kind."""
