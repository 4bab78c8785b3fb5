"""Layer election: each node computes the same assignment locally, as a pure function of adverts and never of health."""
