"""Rooms for the tests of ``meshd run``."""

from meshd.cli.models.choices import Resources
from meshd.planning.room import Room
from meshd.planning.settings import ElectionSettings


def resources(engines, *weights_mb):
    """Those of devices that hold so many weights. The first is this one."""
    room = Room.of_sizes(weights_mb, ElectionSettings(kv_reserve=0))
    return Resources(engines, room.devices[0].node_id, lambda *_: room)
