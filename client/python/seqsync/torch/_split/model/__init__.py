"""Keeps what lasts from one call of a model to the next.

The files:

    watched.py         puts the following parts together, and starts the model's job
    wrapped.py         has its module, its wrappers and its job
    smaller_groups.py  has the jobs of the further group sizes that `auto` has chosen
    weights.py         has the weights that its turns train, and their hooks
    meetings.py        lets the ranks meet for its calls and backward passes
    short_calls.py     has the limits up to which its calls run whole
    replays.py         chooses between a relay and a replay
    hold_times.py      notices that the script takes long before `backward()`
    failures.py        decides what follows an error in a turn
"""
