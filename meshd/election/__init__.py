"""The election protocol, by which nodes carry out the layer placement plan without a coordinator.

A node claims a layer range, loads it and verifies it (`admission`). Before it unloads layers, it obtains a *hold*:
another replica's promise to keep serving them. Start with `elector`, the state machine, and then `service`, which runs
it.
"""
