"""How fast a room answers, and in how much memory."""
