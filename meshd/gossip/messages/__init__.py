"""The gossip wire formats, one message type per module. Start with `datagrams`."""
