"""The KV state that a worker keeps: its sessions, its prefix cache, and the copies of others."""
