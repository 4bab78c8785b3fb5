"""The device side of mass-equip: standard library only, one response per request, every operation idempotent.

`~/.meshd` holds the environments, boot script, log and undo scripts. The state folder of `meshd start` stays in its usual place
and survives an uninstall.
"""
