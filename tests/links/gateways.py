"""Pools that know only the addresses that a test gives them, and otherwise connect through gateways."""

from meshd.links.identity.node_key import NodeKey
from meshd.links.link import LinkTiming
from meshd.links.settings import PoolSettings
from tests.links.pools import RING, Node

LAPTOP, DESK, MINI, SECOND = (NodeKey.generate() for _ in range(4))
PATIENT = LinkTiming(watched_stuck_s=30.0, idle_stuck_s=30.0)
SETTINGS = PoolSettings(connect_s=20.0, bulk_wait_s=20.0, stagger_s=10.0, retake_s=0.02, timing=PATIENT)


def nodes(*keys, ring=RING, settings=SETTINGS, **options):
    """Return a node for each key. Each has an address book of its own, which is empty."""
    made = []
    for key in keys:
        book = {}
        node = Node(key, ring, book, settings=settings, gateways=[DESK, SECOND], **options)
        node.book = book
        made.append(node)
    return made


def knows(node, *others):
    node.book.update({other.node_id: [other.endpoint] for other in others})


async def reach(node, other):
    return await node.pool.get(other.node_id, deadline_s=20.0)
