"""The agent that mass-equip runs on each device. Start with `main`, which dispatches the requests.

The agent uses only the standard library and sends one response per request. Every operation is idempotent. It creates
the same installation and service as the installer and `meshd service`. `~/.meshd` holds files that only mass-equip
needs, such as undo scripts. The state folder of `meshd start` stays in its usual place and survives an uninstall.
"""
