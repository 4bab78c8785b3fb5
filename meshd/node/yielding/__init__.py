"""Yielding: the node steps back while its owner's programs need the device (``--yield``).

`usage` measures what other programs take, `policy` decides when the node steps back, and `service` tells the rest of the node.
`logind`, `macos` and `windows` tell it when the device is about to sleep, and keep the device awake.
"""
