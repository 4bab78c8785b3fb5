"""Chaos testing: inject random faults (strikes) into a room under load and check every answer.

`schedule` (pure) plans the strikes. `netlab` and `box` create hosts with their own addresses. `clients` generates the load.
`verdict` (pure) classifies answers and stalls. `experiment` runs it all and `show` displays it.

An answer must equal the undisturbed one, or be an honest 503 while a range had no replica. Anything else is a failure. The demo,
the tests and the benchmark share these parts.
"""
