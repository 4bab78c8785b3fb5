"""Where models come from: the hub, files, and other programs' stores. `pull` brings one into the store."""
