"""Who holds which layers, and whether they are proven. Each node computes the same assignment from the adverts."""
