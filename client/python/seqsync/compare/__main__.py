"""`python -m seqsync.compare` is `seqsync-compare`."""

import sys

from seqsync.compare.command import main

sys.exit(main())
