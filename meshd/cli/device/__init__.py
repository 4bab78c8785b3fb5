"""The commands that manage this device's node. Start with `lifecycle`, which has `logs`, `restart` and `leave`."""
