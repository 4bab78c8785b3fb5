"""A stage on GPUs: their trial, their memory, and which weights lie on which."""
