"""This node's layers of one model: where they compute, and how they are loaded."""
