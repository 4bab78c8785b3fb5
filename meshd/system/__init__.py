"""A portable interface to the operating system: locks, processes, sockets, sensors and the state folder.

Start with `posix` (Linux, Android, macOS), which documents each function. `windows` implements the same names. ``mypy
--platform win32`` finds code that bypasses this package. Sensors are in `meshd.system.device`, and boot services in
`meshd.install.services`.
"""

import sys

if sys.platform == "win32":
    from meshd.system.windows import *  # noqa: F403 - The module's __all__ limits the imported names.
else:
    from meshd.system.posix import *  # noqa: F403
