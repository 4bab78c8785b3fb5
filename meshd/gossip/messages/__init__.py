"""Gossip's wire formats, one kind of message in each file. Pure."""
