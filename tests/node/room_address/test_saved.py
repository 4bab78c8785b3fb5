"""The stored name follows a key rotation, and stays behind when the device moves to another room."""

import pytest

from meshd.cli import run
from meshd.links.identity import mesh_key
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.node.leaving import forget_room
from meshd.node.room_address import saved

OLD, NEW = MeshKey(b"o" * 32), MeshKey(b"n" * 32)
FIRST = saved.with_keys(None, KeyRing((OLD,)))


def test_a_rotation_keeps_the_name_and_another_key_does_not():
    name = FIRST
    for keys in ((OLD, NEW), (NEW, OLD), (NEW,)):
        name = saved.with_keys(name, KeyRing(keys))
    assert (name.name.number, name.name.rotations) == (FIRST.name.number, 1)
    assert saved.with_keys(FIRST, KeyRing((NEW,))).name.number != FIRST.name.number


def test_a_rotation_that_a_peer_has_counted_is_not_counted_again():
    followed = saved.SavedName(saved.with_keys(FIRST, KeyRing((NEW, OLD))).name, (OLD.room_number(), NEW.room_number()))
    assert saved.with_keys(followed, KeyRing((NEW, OLD))).name.rotations == 1
    assert saved.with_keys(followed, KeyRing((OLD,))).name.key == OLD.room_number()


def test_the_name_survives_a_rotation_while_the_node_is_stopped(tmp_path):
    tmp_path.chmod(0o700)
    mesh_key.save(tmp_path / "mesh.key", KeyRing((OLD,)))
    saved.write(tmp_path, FIRST)
    for command in ("new", "use", "drop"):
        assert run(["key", command, "--state-dir", str(tmp_path)]) == 0
    ring = mesh_key.load(tmp_path / "mesh.key")
    assert OLD not in ring.keys
    assert saved.with_keys(saved.read(tmp_path), ring).name.number == FIRST.name.number


def test_a_device_that_leaves_forgets_the_name(tmp_path):
    saved.write(tmp_path, FIRST)
    assert saved.read(tmp_path) == FIRST
    forget_room(tmp_path, tmp_path / "mesh.key")
    assert saved.read(tmp_path) is None


@pytest.mark.parametrize("text", ["", "{", '{"name": [-1], "keys": [1]}', '{"name": [1], "keys": []}'])
def test_a_damaged_file_gives_the_name_of_the_key(tmp_path, text):
    (tmp_path / saved.FILE).write_text(text)
    assert saved.with_keys(saved.read(tmp_path), KeyRing((OLD,))) == FIRST
