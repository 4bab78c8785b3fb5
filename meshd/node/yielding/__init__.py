"""Implements ``--yield``: the node sheds work while other programs need the device.

Start with `service`, which notifies the rest of the node. `usage` measures other programs' resource use, and `policy`
decides when to yield. `logind`, `macos` and `windows` report system sleep and keep the device awake.
"""
