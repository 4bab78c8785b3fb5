"""Models on the disk, and how they get there."""
