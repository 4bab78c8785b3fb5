"""What the commands share: finding or starting a node, asking it, waiting for it, and printing."""
