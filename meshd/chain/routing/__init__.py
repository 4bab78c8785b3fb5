"""Route selection: finds candidate routes in the directory, and picks one with a bandit over measured speeds. Pure."""
