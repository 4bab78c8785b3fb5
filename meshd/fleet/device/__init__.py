"""The device side of mass-equip: standard library only, one response per request, every operation idempotent.

It makes the same installation and service as the installer and `meshd service`. `~/.meshd` holds what only mass-equip needs, such
as undo scripts. The state folder of `meshd start` stays in its usual place and survives an uninstall.
"""
