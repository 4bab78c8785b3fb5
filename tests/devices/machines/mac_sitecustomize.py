"""Makes meshd's modules see an idle Mac with Apple silicon and 16 GB. It lies beside the module that pretends macOS."""

import types

import pretend

GB = 1 << 30
MEMORY = types.SimpleNamespace(total=16 * GB, available=5 * GB, wired=2 * GB)

pretend.ANSWERS["platform"].update(machine=lambda: "arm64", mac_ver=lambda: ("15.6", ("", "", ""), "arm64"))
pretend.ANSWERS["psutil"].update(virtual_memory=lambda: MEMORY)
