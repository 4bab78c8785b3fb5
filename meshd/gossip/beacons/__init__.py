"""Beacons are authenticated presence announcements sent out of band, for example over Bluetooth LE.

Start with `service`. `gossip.sightings` decides how to react to a received beacon.
"""
