"""The calls between a daemon and its engine worker: their messages, their frames, and both ends of the socket."""
