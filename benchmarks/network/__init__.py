"""How soon the nodes know of each other, in large rooms and on bad links."""
