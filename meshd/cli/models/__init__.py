"""The commands that find, run, list and remove models. Start with `run_model`, which implements `meshd run`."""
