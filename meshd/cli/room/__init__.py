"""The commands that inspect and manage the whole room: its state, members, key and software version.

Start with `tables`, which has the read-only commands, and `invite`, which adds members.
"""
