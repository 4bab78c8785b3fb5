"""The read key sees the room under any mesh key, and changes nothing for other callers."""

from types import SimpleNamespace

import pytest
import trio
import trio.testing

from meshd import cli
from meshd.api.http.guards import Right
from meshd.api.http.message import Request
from meshd.config import Config
from meshd.errors import Forbidden
from meshd.links.identity import read_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.node.listen import ReadKeyWatch, guards_of


def test_a_read_key_only_reads_and_loopback_needs_none(tmp_path):
    read_key.save(tmp_path, key := read_key.generate())
    watch = ReadKeyWatch(tmp_path, None)
    access = guards_of(Config(), KeyRing((MeshKey.generate(),))).accepting(lambda: watch.keys).access
    remote = Request("GET", "/", headers={"authorization": f"Bearer {key}"}, client="192.0.2.1")
    assert access.caller(remote, Right.READ).tenant
    with pytest.raises(Forbidden):
        access.caller(remote, Right.INFER)
    assert access.caller(Request("GET", "/", client="127.0.0.1"), Right.ADMIN).tenant == ""


def test_a_running_node_follows_the_file(tmp_path):
    logged = []
    watch = ReadKeyWatch(tmp_path, SimpleNamespace(emit=lambda _name, **fields: logged.append(fields["text"])))

    async def watching():
        with trio.move_on_after(10):
            await watch.run()

    for content, count in ((f"{read_key.generate()}\r\n".encode("utf-16"), 1), (b"secret", 0)):
        (tmp_path / "read.key").write_bytes(content)
        trio.run(watching, clock=trio.testing.MockClock(autojump_threshold=0))
        assert len(watch.keys) == count
    assert ["meshd key new --read" in line for line in logged] == [True]


@pytest.mark.slow
def test_commands(tmp_path, capsys):
    def key(device, *words, status=0):
        assert cli.run(["key", *words, "--state-dir", str(tmp_path / device)]) == status
        return capsys.readouterr().out.strip()

    first = key("a", "show", "--read")
    key("b", "add", first)
    key("b", "add", first[:-1], status=2)
    assert key("a", "show", "--read") == key("b", "show", "--read") == first
    assert first != key("a", "new", "--read") == key("a", "show", "--read")
