"""Boot services, one module for each service manager. `choice` picks this device's, for `meshd service` and `mass-equip`."""
