"""The variables of a run with or without seqsync, and the check of its log."""

import os
import sys

LOG_ENDINGS = {
    "exact": "the daemon sums the gradients, without compression",
    "bf16": "the daemon sums the gradients, with bf16 between the nodes",
    "int8": "the daemon sums the gradients, with int8 between the nodes",
}
COMPLAINTS = "ignores SEQSYNC_DAEMON_SUMS", "has Gloo"


def plain_environment():
    return {name: value for name, value in os.environ.items() if not name.startswith("SEQSYNC_")}


def daemon_variables(wire_format, tokens):
    """The daemons sum in `wire_format`, and batches of `tokens` run whole."""
    return {
        "SEQSYNC_SPLIT": "auto",
        "SEQSYNC_SPLIT_ABOVE": str(tokens),
        "SEQSYNC_DAEMON_SUMS": "1" if wire_format == "exact" else wire_format,
    }


def check_log(text, expected):
    """Exits unless the log has the `expected` text, and no line about other sums."""
    if expected not in text:
        sys.exit(f"{text}\nthe log does not say '{expected}'")
    for complaint in COMPLAINTS:
        if complaint in text:
            sys.exit(f"{text}\nthe log says '{complaint}'")
