# The programs of docs/c/library.md; tests run them, nothing installs them.
seqsync_program(seqsync-example SOURCES example_worker.c LINK seqsync seqsync_attention)
seqsync_program(seqsync-recipes SOURCES recipes.c LINK seqsync seqsync_attention m)
