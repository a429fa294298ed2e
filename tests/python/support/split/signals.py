"""Sends a signal from within a forward pass."""

import os
import signal
import threading


def arm():
    """The flag is in the environment, which no turn lends or undoes."""
    os.environ["TEST_SIGNAL_IS_DUE"] = "1"


def send_if_armed(*_):
    if os.environ.pop("TEST_SIGNAL_IS_DUE", None):
        signal.pthread_kill(threading.main_thread().ident, signal.SIGUSR1)
