"""Services that start a node at boot, with one module for each service manager.

Start with the interface in `service`. `choice` selects this device's manager for `meshd service` and `mass-equip`.
"""
