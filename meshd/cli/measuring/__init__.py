"""The planning and measurement commands: `plan`, `elect`, `bench` and `selftest`.

Start with the module named after the command. `elect` is in `plan`.
"""
