"""The commands that show and look after the whole room: its state, its members, its key and its version."""
