"""A D-Bus of the test's own."""

import subprocess
import tempfile
from pathlib import Path

import pytest

CONFIG = """<busconfig><listen>unix:path={}/bus</listen><policy context="default">
<allow own="*"/><allow send_destination="*"/><allow receive_sender="*"/></policy></busconfig>"""


@pytest.fixture
def bus(monkeypatch):
    with tempfile.TemporaryDirectory() as folder:  # tmp_path may be too long for a socket
        config = Path(folder, "bus.conf")
        config.write_text(CONFIG.format(folder), encoding="utf-8")
        command = ["dbus-daemon", f"--config-file={config}", "--print-address", "--nosyslog"]
        with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
            address = process.stdout.readline().strip()
            assert address
            monkeypatch.setenv("DBUS_SYSTEM_BUS_ADDRESS", address)
            yield address
            process.kill()
