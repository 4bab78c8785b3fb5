"""The commands that find, run, list and remove models. Start with `run`, which implements `meshd run`."""
