"""Generation with a split prompt and a sharded KV cache, inside a `split` block.

| file | job |
|---|---|
| search.py | wraps `generate`, so that the ranks draw the same tokens and stop together |
| calls.py | routes a call with a cache: a prompt is split, and a single token is not |
| cache.py | stores each rank's share of the keys and values in a `DynamicCache` |
| cached_attention.py | stands for the attention functions of transformers on such a cache |

`_sharded/rules/partial_attention.py` attends to one rank's keys, and merges the ranks' results.
"""
