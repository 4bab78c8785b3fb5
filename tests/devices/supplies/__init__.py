"""What the platform tests fetch and build, once."""
