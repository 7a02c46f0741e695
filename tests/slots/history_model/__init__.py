"""An exhaustive model of one shard that isn't durable, which checks `slots.history`.

`state` defines the states, `rules` makes each decision with the production functions, `model` has
the actions and the checks, and `search` visits every state within some bounds.

All reachable nodes share one view, and elections, full syncs and writes to the AOF are atomic.
There is no second shard, slot migration or Redis node. The tests in `sim/cluster` cover those.
"""
