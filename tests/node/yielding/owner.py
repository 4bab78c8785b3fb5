"""A node's owner, played by a file. The real device is busy with other tests, which a node would step back for."""

from pathlib import Path

_SITE = """
from pathlib import Path
from meshd.node.yielding import policy, usage

def sample(_meter, _now):
    need = Path(__file__).with_name("need").read_text()
    return policy.DeviceUsage(float(need == "processor"), 1 if need == "memory" else 500, 1000, 0)

usage.UsageMeter.sample = sample
usage.UsageMeter.is_device_idle = lambda _meter, _now: False
policy.INITIAL_COOLDOWN_S, policy.MAX_COOLDOWN_S, policy.MIN_PRESSURE_S = 0.5, 0.5, 0.1
"""


def owner_in(folder: Path) -> Path:
    """The file that says "processor", "memory" or nothing, for nodes that have ``folder`` in their PYTHONPATH."""
    (folder / "sitecustomize.py").write_text(_SITE)
    (need := folder / "need").touch()
    return need
