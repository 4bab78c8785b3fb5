"""What the daemon knows of this device's store: which models it holds, and whether their bytes are sound."""
