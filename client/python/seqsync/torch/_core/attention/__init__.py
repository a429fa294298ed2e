"""Runs attention across the ranks.

Every planned call comes to `routing.py`, from `Step.attention` or from a rule of `_sharded`. It
chooses one of three routes; see "The routes of attention" in docs/development/architecture.md.

    choice.py         the choice, which holds for one kind of call during a step
    host.py           K/V reach the other ranks through the daemon
    device.py         K/V stay on the device, and go through NCCL
    script.py         the ranks trade tokens for heads, and run the model's own function
    head_exchange.py  the all-to-alls of the last two

With `keep_attention`, the routes also call these:

    kept.py           the results that a checkpoint keeps for its recomputation
    kept_kernels.py   the same for the kernels inside the model's own function
    selective.py      asks the policy of a selective checkpoint
"""
