"""What the operating system provides: locks, processes, sockets, sensors and the state folder.

`posix` (Linux, Android, macOS) documents each name, and `windows` implements the same names. ``mypy --platform win32`` finds
code that goes around this package. Sensors are in `meshd.system.device`, boot services in `meshd.install.services`.
"""

import sys

if sys.platform == "win32":
    from meshd.system.windows import *  # noqa: F403  # the names of its __all__
else:
    from meshd.system.posix import *  # noqa: F403
