"""Whether a model fits a room, where its layers go, and with what context. Pure: every node computes the same answer."""
