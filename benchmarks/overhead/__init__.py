"""The benchmark `overhead`, and its parts."""
