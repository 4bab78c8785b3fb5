"""What a node reports, and what that means."""
