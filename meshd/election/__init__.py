"""The protocol by which a room carries out its plan: nodes claim layers, hold them for each other, and prove them."""
