"""Operating system abstraction: file locks, fsync, processes and raw socket I/O.

`posix` (Linux, Android, macOS) documents each name, and `windows` implements the same names. ``mypy --platform win32`` finds
code that goes around this package. Sensors are in `meshd.device`, boot services in `meshd.install.services`.
"""

import sys

if sys.platform == "win32":
    from meshd.system.windows import *  # noqa: F403  # the names of its __all__
else:
    from meshd.system.posix import *  # noqa: F403
