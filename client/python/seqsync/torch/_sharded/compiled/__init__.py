"""Runs the graphs of torch.compile on shards.

Dynamo takes a sharded tensor for a plain one of the whole shape, and so captures the graph of one
process. Consecutive operators that need neither other ranks nor the plan form a *stretch*, which
the user's backend compiles as a function of plain shards. The operators between stretches run by
their rules, as without a compiler. A layer of a Llama is stretch, attention, stretch.

A *rehearsal* finds a stretch. It runs the ordinary rules on tensors without values, and records the
operators that they apply to the shards. So no rule is written twice.

    capture.py    takes the graph from Dynamo
    constants.py  lists its numbers, which the ranks of a turn compare
    special.py    prepares its nodes that are no plain operators
    graph.py      runs a captured graph
    nodes.py      reads and calls one node of it
    keys.py       what a stretch may assume about its operands
    rehearsal.py  finds a stretch
    writes.py     ends it early if a later node overwrites what it reads
    stand_ins.py  the tensors, placements and call that the rules get meanwhile
    recorder.py   records the operators on shards
    functions.py  compiles what it has recorded
    stretch.py    what a rehearsal has found
    replay.py     runs it on real tensors
    tiled_stretch.py and tiles.py run it on one tile of the tokens at a time
"""
