"""The JSON that `mass-equip` receives, as types: the answers of a device's agent, and the documents of its node."""
