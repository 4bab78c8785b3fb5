"""Links survive being pasted, and only both ends of an exchange can read the key."""

import contextlib
import os
import shlex

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.api.admin.invites import qr_rows
from meshd.cli.room.invite import qr_text
from meshd.errors import BadFrame, UsageError
from meshd.gossip.invites import exchange
from meshd.gossip.invites.link import JoinLink, ShortLink, install_line
from meshd.gossip.invites.messages import Welcome
from meshd.links.codec import pack
from meshd.vocabulary import Endpoint

LINK = JoinLink(Endpoint("192.0.2.7", 8090), bytes(range(18)), b"room")
LINE = install_line("http://192.0.2.7:8090/meshd.whl", "0" * 64, "torch", str(LINK))
KEY, OURS, THEIRS = exchange.invite_key(LINK.secret), os.urandom(32), os.urandom(32)
WELCOME = Welcome(os.urandom(32), ("192.0.2.7:8091",))
REQUEST = exchange.join_request(KEY, OURS)
REPLY = exchange.seal(KEY, THEIRS, REQUEST, WELCOME)


def test_the_key_arrives_and_no_secret_is_on_the_wire():
    assert exchange.is_proven(KEY, REQUEST)
    assert exchange.open_untrusted(KEY, OURS, REPLY) == WELCOME
    assert not any(secret in pack((REQUEST, REPLY)) for secret in (LINK.secret, KEY, WELCOME.secret))


def test_a_request_holds_for_its_own_public_key_only():
    assert not exchange.is_proven(KEY, msgspec.structs.replace(REQUEST, public=REPLY.public))


@pytest.mark.parametrize(
    ("ephemeral", "reply"),
    [
        pytest.param(bytes(32), REPLY, id="a spent link and a recording"),
        pytest.param(OURS, exchange.seal(bytes(32), THEIRS, REQUEST, WELCOME), id="a node without the invite"),
        pytest.param(OURS, msgspec.structs.replace(REPLY, public=bytes(32)), id="a degenerate key"),
    ],
)
def test_what_does_not_open(ephemeral, reply):
    with pytest.raises(BadFrame):
        exchange.open_untrusted(KEY, ephemeral, reply)


@pytest.mark.parametrize(
    "text", [LINE, f"<{LINK}>.\r\n", f"“{LINK}”", str(LINK).upper(), str(LINK)[7:], str(LINK).replace("#", "%23")]
)
def test_a_link_as_it_is_pasted(text):
    assert JoinLink.parse(text) == LINK


@pytest.mark.parametrize("host", ["fd00::7", "shelf.local"])
def test_other_addresses(host):
    link = JoinLink(Endpoint(host, 80), LINK.secret, LINK.key_id)
    assert JoinLink.parse(str(link)) == link


@pytest.mark.parametrize(
    ("text", "cure"),
    [
        (str(LINK)[:-3], "37 characters"),
        (str(LINK).replace("#a", "#b"), "typo"),
        (str(LINK).replace("#a", "#0"), "typo"),
        (str(LINK).replace("8090", "80900"), "address is damaged"),
        ("http://192.0.2.7:8090/#key=mesh-ask-1", "without --ask-only"),
        ("mesh-key-v1:ABC", "meshd key add"),
        ("192.0.2.7", "meshd start --join"),
    ],
)
def test_a_wrong_link_gets_its_cure_and_is_not_shown(text, cure):
    with pytest.raises(UsageError, match=cure) as raised:
        JoinLink.parse(text)
    assert LINK.token[4:20] not in raised.value.message


@given(st.integers(0, 70), st.integers(0, 3), st.text(max_size=3))
def test_damage_never_yields_another_secret(at, removed, inserted):
    with contextlib.suppress(UsageError):
        assert JoinLink.parse(str(LINK)[:at] + inserted + str(LINK)[at + removed :]).secret == LINK.secret


def test_a_short_link_is_typed_in_any_case_and_its_typos_are_caught():
    short = ShortLink.of(LINK.http, bytes(range(100, 118)))
    text = str(short)
    assert len(text) == len("192.0.2.7/abcd-efgh-ijkl-mnop-qrst")
    for typed in (text, text.upper(), text.replace("-", ""), f"http://{text.replace('/', ':8090/')}\n"):
        assert JoinLink.parse(typed) == JoinLink(LINK.http, short.secret, b"")
    for wrong in (text[:-1], text.replace("/m", "/n")):
        with pytest.raises(UsageError, match="typo"):
            JoinLink.parse(wrong)


def test_no_shell_expands_the_line():
    assert not set(LINE) & set("$`\\!%\n")
    assert shlex.split(LINE)[-1] == str(LINK)


def test_the_terminal_shows_the_modules_of_the_code():
    rows = qr_rows(str(LINK))
    lines = qr_text(rows).splitlines()
    shown = ["".join("0" if char in lit else "1" for char in line) for line in lines for lit in ("█▀", "█▄")]
    assert [row[4:-4] for row in shown[4:-5]] == rows
    assert "".join(shown).count("1") == "".join(rows).count("1")
