"""Putting meshd on a device, and upgrading it: its environment and commands, its engines, and its boot service.

The installer, invites, `meshd install`, `meshd service` and `mass-equip` all call this package. What `mass-equip` uses of it
needs only the standard library, because it runs where nothing is installed yet.
"""
