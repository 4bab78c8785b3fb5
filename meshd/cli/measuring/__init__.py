"""The commands that plan and measure: ``plan``, ``elect``, ``bench``, ``selftest`` and ``demo``."""
