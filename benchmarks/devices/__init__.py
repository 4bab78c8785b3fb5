"""What it takes to install, start, share and upgrade a device."""
