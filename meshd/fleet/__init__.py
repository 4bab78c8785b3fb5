"""Fleet provisioning over SSH: the implementation of `mass-equip`. Start with `command`, then `actions.equip`.

`meshd.fleet` runs on the administrator's machine and needs only Python 3.11 and OpenSSH. It reads the inventory,
sequences the steps and reports the results. `meshd.fleet.device` runs on the device and needs only the standard
library. It is sent with every connection (agent.py), so it needs no installation and always matches the caller's
version. Keys, elections and node ids come from the meshd installed on a device.

The code is part of the meshd package so that it is typed, tested and imported like the rest. It may import only modules
that need nothing but the standard library. The daemon never imports it.

pyinfra could replace only the transport and the steps for services and firewalls, which are under a fifth of this code.
It would add 26 packages (45 MB) to a command that needs none, and it connects through Paramiko instead of the
configured OpenSSH.
"""
