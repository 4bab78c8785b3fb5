"""An invite that is withdrawn while its holder is connected to the mesh port."""

import http.client
import json
from contextlib import closing
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.api.admin import invites
from meshd.api.http.message import Request
from meshd.gossip.invites.certificate import certificate_of
from meshd.gossip.invites.table import InviteTable
from meshd.install.bootstrap import OFFER_PATH, pin_of, pinned_context
from meshd.links.identity.mesh_key import KeyRing
from meshd.vocabulary import Endpoint
from tests.links.pools import KEYS, NEW, OLD, RING, Node, room, run

KEY = b"k" * 32


def invite_api(table, *, outside=None):
    service = Mock(table=table, now=lambda: 0.0, save=AsyncMock(), spread=AsyncMock(return_value=[]))
    node = Mock(models=list, directory=lambda: Mock(me=Mock(advert=Mock(outside=outside))))
    address = Endpoint("127.0.0.1", 1)
    config = Mock(advertise=None, advertise_http=None)
    api = invites.InviteApi(node, service, config=config, http=address, mesh=address, reload=Mock(), background=Mock())
    api._own_wheel = AsyncMock(return_value=b"wheel")
    return api


def revoke_on_another_node(table):
    other = InviteTable(RING)
    other.merge(table.records(0.0), 0.0)
    other.revoke(0.0)
    table.merge(other.records(0.0), 0.0)


def drop_the_key(table):
    table.rekey(KeyRing((NEW,)))


@pytest.mark.parametrize("withdraw", [revoke_on_another_node, drop_the_key])
def test_its_download_ends_and_its_open_connection_is_refused(withdraw):
    table = InviteTable(RING)
    table.add(KEY, OLD, ask_only=False, ttl_s=60, now=0.0)

    async def endless_download(_request, writer):
        await writer.start(200, ())
        await trio.sleep_forever()

    def newcomer(address):
        def connect():
            context = pinned_context(pin_of(certificate_of(KEY).der))
            return closing(http.client.HTTPSConnection(str(address), context=context, timeout=20))

        def get(connection, path):
            connection.request("GET", path)
            return connection.getresponse()

        with connect() as idle, connect() as busy, get(busy, OFFER_PATH) as download:
            assert get(idle, f"/{invites.WHEEL_NAME}").read() == b"wheel"
            trio.from_thread.run_sync(withdraw, table)
            with get(idle, f"/{invites.WHEEL_NAME}") as refused:
                assert refused.status == 403
            with pytest.raises(http.client.IncompleteRead):
                download.read()

    async def test():
        desk = Node(KEYS[0], RING, {})
        async with room(desk):
            api = invite_api(table, outside=desk.endpoint)
            api._offered = endless_download
            desk.pool.divert = lambda stream: api.take_from_links(desk.pool.running(), stream)
            await trio.to_thread.run_sync(newcomer, desk.endpoint)

    run(test)


@pytest.mark.parametrize("ask_only", [False, True])
@pytest.mark.parametrize("key", [OLD, NEW], ids=["old", "new"])
def test_the_old_api_key_gets_no_invite_that_outlives_a_rotation(key, ask_only):
    table = InviteTable(KeyRing((NEW, OLD)))
    body = json.dumps({"ask_only": ask_only}).encode()
    request = Request("POST", "/admin/invite", headers={"x-api-key": key.api_key()}, body=body, proven=True)
    made = json.loads(trio.run(invite_api(table)._invite, request, Mock()).body)
    assert [invite.mesh_key for invite in table.open(0.0).values()] == [key]
    assert ("ends when that key is dropped" in made["notice"]) == (key == OLD)
    drop_the_key(table)
    assert bool(table.open(0.0)) == (key == NEW)
