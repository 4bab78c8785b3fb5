"""Chaos testing: injects random faults into a room under load, and checks every response.

Start with `experiment`, which runs a test. `schedule` plans the faults, `netlab` and `box` create virtual hosts, and
`clients` generates the load. `verdict` classifies responses and stalls, and `show` displays the run.

Every response must match the fault-free baseline, or be a 503 returned while a layer range had no replica. Anything
else is a failure. The demo, the tests and the benchmark all use this package.
"""
