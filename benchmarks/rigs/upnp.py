"""Debian's miniupnpd on a router of `routers`, so that its devices can ask it for a port.

It takes no reserved range, such as 203.0.113, for the internet.
"""

from __future__ import annotations

import contextlib
import re
import subprocess
import tempfile
import uuid
from collections.abc import Iterator
from pathlib import Path

from benchmarks.rigs.routers import Router

_SETTINGS = """
ext_ifname=eth0
listening_ip=lan
enable_natpmp=no
secure_mode=yes
uuid={uuid}
upnp_table_name=upnp
upnp_nat_table_name=upnp
upnp_forward_chain=passed
upnp_nat_chain=mapped
upnp_nat_postrouting_chain=answered
allow 1024-65535 0.0.0.0/0 1024-65535
"""
_TABLE = """
add table inet upnp
delete table inet upnp
table inet upnp {
    chain passed {
    }
    chain answered {
    }
    chain mapped {
    }
    chain incoming {
        type nat hook prerouting priority dstnat
        jump mapped
    }
}
"""


@contextlib.contextmanager
def upnp(router: Router) -> Iterator[None]:
    """Let the router answer by UPnP meanwhile. It begins without mappings, as after a reboot."""
    router.nft(_TABLE)
    with tempfile.TemporaryDirectory(prefix="meshd-upnp-") as folder, Path(folder, "log").open("wb") as log:
        Path(folder, "conf").write_text(_SETTINGS.format(uuid=uuid.uuid5(uuid.NAMESPACE_DNS, router.namespace)))
        command = router.words(["miniupnpd", "-d", "-f", Path(folder, "conf"), "-P", Path(folder, "pid")])
        with subprocess.Popen(command, stdout=log, stderr=log) as daemon:
            try:
                yield
            finally:
                daemon.kill()


def mapped(router: Router) -> list[str]:
    """Return where the router's ports lead by UPnP, one HOST:PORT for each rule."""
    rules = subprocess.check_output(router.words(["nft", "list", "chain", "inet", "upnp", "mapped"]), text=True)
    return re.findall(r"dnat ip to (\S+)", rules)
