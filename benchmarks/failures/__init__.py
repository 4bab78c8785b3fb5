"""What deaths, drains and rude clients cost."""
