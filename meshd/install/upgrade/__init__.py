"""Upgrades through the room: a member's command line sends its build to the devices whose owners allow that.

An order enters through the `mailbox` in the state folder, never over HTTP, and travels on the mesh's own links. The receiving
`service` checks its owner's `consent`, installs the build in an overlay (`builds`), and runs it on `trial`.
"""
