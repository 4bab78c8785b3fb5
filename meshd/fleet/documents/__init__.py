"""Types for the JSON that `mass-equip` receives. Start with `answers` (from the agent) and `node` (from meshd)."""
