"""The commands that find, run, list and remove models."""
