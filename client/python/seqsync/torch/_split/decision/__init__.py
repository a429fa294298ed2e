"""Decides whether a call runs whole or takes a turn.

All functions here are pure, and take a frozen record of facts. Each `Reason` among their results
names a route. calls/ finds the facts, communicates, and runs the call.

    reasons.py    lists each reason with its route, its text and its remedy
    joining.py    1. Does this rank meet the others for the call, offer it, or run it alone?
    fitting.py    2. Does this rank's batch fit whole?
    agreement.py  3. Which calls of the group need a turn?

An offered call goes on to step 2 if all ranks make it, and otherwise runs whole. Step 3 overrules
step 2 if turns would save no memory. Then the daemon orders the turns, and may add some for
balance, so that no rank waits long (daemon/plan/turns.h).
If any rank's reason is TIGHT, a forward pass measures the calls, and steps 2 and 3 are repeated.
In a Trainer, step 2 also runs for the later batches of the optimizer step. If those fit on all
ranks, step 3 lets them run whole without a meeting.
"""
