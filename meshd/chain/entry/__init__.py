"""The entry node, which owns a request: it chooses the route, sends the steps and receives the tokens.

Start with `session.py`, the state machine of one request, and then read `entry.py`, which does its I/O.
"""
