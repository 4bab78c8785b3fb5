"""Peer-to-peer upgrades: the CLI on one node sends its meshd build to the devices whose owners allow it.

An upgrade request enters through the `mailbox` in the state folder, never over HTTP, and travels over the mesh links.
Start with `service`, which checks the owner's `consent`, installs the build in an overlay (`builds`), and runs it on
probation (`trial`).
"""
