"""An invite that works from outside: its link, its addresses, and its TLS on the mesh port."""

import hashlib
import io
import shlex
import socket
import subprocess
import sys
import zipfile
from dataclasses import replace
from functools import partial
from unittest.mock import Mock

import pytest
import trio

from meshd.api.admin import invite_port
from meshd.api.admin.invite_port import LINGER_S, InvitePort
from meshd.api.app import Route
from meshd.api.http.message import Response, Right
from meshd.cli.room import inviting_node
from meshd.errors import LocalError, UsageError
from meshd.gossip.invites.exchange import invite_key
from meshd.gossip.invites.link import JoinLink, ShortLink, install_line
from meshd.install import bootstrap, downloads
from meshd.install.downloads import Downloads
from meshd.vocabulary import Endpoint

HTTP = Endpoint("192.168.1.2", 8090)
OUTSIDE = Endpoint("home.example.org", 18091)
LINK = JoinLink(HTTP, b"s" * 18, b"keyi")
STRANGERS = JoinLink(HTTP, b"t" * 18, b"keyi")


@pytest.mark.parametrize("home", [Endpoint(HTTP.host, 8091), Endpoint("fd00::2", 8093)])
def test_both_kinds_of_link_carry_the_mesh_addresses(home):
    link = replace(LINK, mesh=(OUTSIDE, home))
    assert JoinLink.parse(f"Open {link}.") == link
    assert str(link).startswith(f"{LINK}@{OUTSIDE}")
    assert JoinLink.parse(str(ShortLink.of(HTTP, b"r" * 18, link.mesh))).mesh == link.mesh
    with pytest.raises(UsageError, match="address is damaged"):
        JoinLink.parse(f"{LINK}@a.example:99999")


def a_wheel():
    wheel = io.BytesIO()
    with zipfile.ZipFile(wheel, "w") as archive:
        archive.writestr("meshd/install/bootstrap.py", "import sys; print(*sys.argv[1:4])")
    return wheel.getvalue()


WHEEL = a_wheel()
SHA256 = hashlib.sha256(WHEEL).hexdigest()


def with_port(use):
    """Call ``use(port, address)`` in a thread, and return the beginnings of the connections that were left to the links."""
    left = []

    async def wheel(_request, _writer):
        return Response(200, WHEEL)

    async def play():
        port = InvitePort([Route("GET", "/meshd.whl", Right.NONE, wheel)])
        port.renew([invite_key(LINK.secret)], 0.0)
        listener, *_ = await trio.open_tcp_listeners(0, host="127.0.0.1")
        async with listener, trio.open_nursery() as nursery:

            async def welcome(stream):
                if not await port.take(stream, nursery):
                    async with stream:
                        left.append(await stream.receive_some())

            async def accept():
                while True:
                    nursery.start_soon(welcome, await listener.accept())

            nursery.start_soon(accept)
            await trio.to_thread.run_sync(use, port, Endpoint(*listener.socket.getsockname()))
            nursery.cancel_scope.cancel()

    trio.run(play)
    return left


@pytest.fixture
def closed():
    with socket.socket() as held:
        held.bind(("127.0.0.1", 0))
        yield Endpoint(*held.getsockname())


def test_join_finds_the_address_that_answers_and_reaches_only_the_given_routes(closed):
    def use(_port, address):
        link = inviting_node.found(replace(LINK, mesh=(closed, address)))
        assert link.address == address
        for path, status in (("/meshd.whl", 200), ("/status", 404), ("/", 404)):
            with inviting_node.call(link, "GET", path) as response:
                assert response.status_code == status

    assert with_port(use) == []


def test_another_or_an_old_invite_is_left_unread_to_the_links():
    def use(port, address):
        with pytest.raises(LocalError, match="nothing answers for this invite"):
            inviting_node.found(replace(STRANGERS, mesh=(address,)))
        assert port.renew([], LINGER_S - 1), "a device that has spent its invite still fetches its engine"
        inviting_node.found(replace(LINK, mesh=(address,)))
        assert not port.renew([], LINGER_S)
        with pytest.raises(LocalError):
            inviting_node.found(replace(LINK, mesh=(address,)))

    assert [hello[:1] for hello in with_port(use)] == [b"\x16"] * 2


def test_the_installer_and_the_engine_take_files_only_under_the_pin(tmp_path, monkeypatch):
    monkeypatch.setattr(bootstrap, "install", lambda source: bootstrap.Path(source).read_bytes())

    def use(port, address):
        pin = port.pin(invite_key(LINK.secret))
        url = f"https://{address}/meshd.whl"
        assert bootstrap._install_pinned(f"{url}#sha256={SHA256}", pin) == WHEEL
        assert Downloads(tmp_path).fetch(url, SHA256, proxy=False, pin=pin).read_bytes() == WHEEL
        with pytest.raises(bootstrap.InstallFailed, match="not the node that made this invite"):
            bootstrap._install_pinned(f"{url}#sha256={SHA256}", pin[:16] + "0" * 16)
        with pytest.raises(bootstrap.InstallFailed, match="wrong hash"):
            bootstrap._install_pinned(f"{url}#sha256={'0' * 64}", pin)

    with_port(use)


def test_a_pin_in_a_url_does_not_replace_the_check_of_the_ca(monkeypatch):
    monkeypatch.setenv("no_proxy", "127.0.0.1")

    def use(port, address):
        with pytest.raises(bootstrap.InstallFailed):
            downloads.read(f"https://{address}/meshd.whl?pin={port.pin(invite_key(LINK.secret))}", 100)

    assert len(with_port(use)) == 1


def test_handshakes_share_one_certificate(monkeypatch):
    signed = Mock(wraps=invite_port.certificate_of)
    monkeypatch.setattr(invite_port, "certificate_of", signed)

    def use(_port, address):
        for _ in range(3):
            inviting_node.found(replace(LINK, mesh=(address,)))

    with_port(use)
    assert signed.call_count == 1


@pytest.mark.slow
def test_the_line_takes_the_address_that_shows_the_pinned_certificate(closed):
    def use(port, address):
        def paste(pin):
            line = install_line(f"https://{closed},{address}/meshd.whl", SHA256, None, str(LINK), pin=pin)
            assert not set("$`\\!%\n") & set(line)
            run = partial(subprocess.run, capture_output=True, text=True, timeout=60, check=False)
            return run([sys.executable, *shlex.split(line)[1:]])

        pin = port.pin(invite_key(LINK.secret))
        assert paste(pin).stdout == f"https://{address}/meshd.whl#sha256={SHA256} --pin {pin}\n"
        refused = paste(pin[:16] + "0" * 16)
        assert (refused.returncode, refused.stdout) == (1, "")
        assert refused.stderr.startswith("meshd: nothing answers for this invite")

    with_port(use)
