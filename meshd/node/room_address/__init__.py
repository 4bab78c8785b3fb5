"""The room's address: one ``.local`` name that always resolves to a live node."""
