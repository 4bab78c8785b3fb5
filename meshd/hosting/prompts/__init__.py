"""What people see of an entry's prompts: their progress, the time left, and why the cache held no more of them."""
