"""Installs and upgrades meshd on a device: its virtual environment, commands, engines and boot service.

Start with `bootstrap`, the installer, and then `engines`. Invites, `meshd install`, `meshd service` and `mass-equip`
also call this package. The modules that `mass-equip` uses import only the standard library, because they run before
anything is installed.
"""
