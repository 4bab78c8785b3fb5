"""The room's list of models at this node: changes to it, each model's state, and the wait for one."""
