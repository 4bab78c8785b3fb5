"""What `mass-equip` does to a fleet: equip, upgrade, restart, rotate the key, remove."""
