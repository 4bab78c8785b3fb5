"""The planning and measurement commands: `plan`, `elect`, `bench`, `selftest` and `demo`.

Start with the module named after the command. `elect` is in `plan`.
"""
