"""Shared code for the tests of attention, its transports and its memory."""
