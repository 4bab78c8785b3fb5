"""A node's status reports, and their interpretation: model states, layer coverage and diagnostics."""
