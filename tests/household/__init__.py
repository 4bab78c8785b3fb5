"""A randomised test of real daemons with the real engine, memory limits and the default settings.

`history` turns a seed into devices, requests and faults, and `runner` plays them in a `home`. `invariants` judges what
happened. Each seed enables only some features, as in "Swarm Testing" (Groce et al., 2012), because a feature that is always
on can hide the faults of others.
"""
