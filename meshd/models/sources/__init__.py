"""Where weights come from. `source.py` states the interface, and `table.py` lists the kinds that implement it."""
