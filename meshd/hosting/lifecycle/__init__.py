"""Which models this node serves: what is wanted, what runs, and the loop that makes the two agree."""
