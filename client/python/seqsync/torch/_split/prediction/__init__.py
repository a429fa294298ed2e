"""Predicts the memory that a call needs if it runs whole, so that short batches need no turn.

    tokens.py     how many tokens a call will have, from the shapes of its inputs
    demand.py     how much memory they need
    measured.py   which measured turn bounds that best
    limits.py     what the turns so far have shown of both
    clips.py      how much a video VAE needs
    room.py       how much is free
    awaiting.py   how many earlier ones still hold their activations
    ahead.py      which of a trainer's next batches run whole without a meeting
    planner.py    asks the daemon which calls get a turn
    head.py       keeps a whole call from holding all its logits

If no call gets a turn, each runs as without seqsync. Otherwise the short ones are the last pass of
the relay, in `turns/whole_turn.py`.
"""
