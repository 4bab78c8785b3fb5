"""An alias that runs `meshd.install.services.watchdog`, which kills a hung daemon.

The boot scripts of earlier versions start their watchdog as ``python -m meshd.fleet.device.watchdog SOCKET PID SECONDS``.
"""

import sys
from pathlib import Path

from meshd.install.services import watchdog

if __name__ == "__main__" and sys.platform != "win32":
    watchdog.watch(Path(sys.argv[1]), int(sys.argv[2]), float(sys.argv[3]), print)
