"""Released nodes with spares beside ours, and upgraded in place. That version itself writes the stores and their spares."""

from functools import partial

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.shared.reports import first_hive
from meshd.links.identity.mesh_key import KeyRing, MeshKey, save
from tests.models.storage.leftovers import small_disk
from tests.models.tiny_gguf import tiny_gguf
from tests.released.checkout import FIFTH_RELEASE, FOURTH_RELEASE, SEVENTH_RELEASE, SIXTH_RELEASE, code_from
from tests.released.public_surface import surface
from tests.rooms import PATIENCE_S, ended, meshd, noise, streamed, tried, until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf]

QUESTION = {"prompt": None, "tokens": list(range(10, 90)), "max_tokens": 200, "drafts": False}


# Stored spares are opened here, so this runs whichever releases are chosen.
@pytest.mark.parametrize("commit", [FOURTH_RELEASE, FIFTH_RELEASE, SIXTH_RELEASE, SEVENTH_RELEASE])
def test_each_version_is_the_others_spare_and_ours_takes_up_what_the_release_has_stored(tmp_path, code_of, commit):
    released = code_of(commit)
    save(tmp_path / "key", KeyRing((MeshKey.generate(),)))
    flags = ["--threads", "1", "--capacity-mb", "300", "--spare-disk-mb", "auto", "--mesh-key", str(tmp_path / "key")]
    flags += ["--kernels", "library"]  # an export has none of its own

    def await_spares(client):
        until(lambda: all(map(first_hive(client).slowdowns.get, room.nodes)), "each has the other's layers")

    # The release keeps no spare on a disk that is four fifths full, as this machine's may be.
    with small_disk(tmp_path / "disk", 100) as disk, LocalRoom("tiny", tmp_path / "models", common=flags) as room:
        with code_from(released):
            source = tiny_gguf(tmp_path / "tiny.gguf", layers=4, endless=True)
            assert meshd("pull", str(source), "--state-dir", str(tmp_path)).returncode == 0
            room.add("back", "--layers", "2..4")
            room.store = disk
            room.add("front", "--layers", "0..2")
        room.wait(timeout_s=PATIENCE_S)
        with room.client("front") as front:
            await_spares(front)
            right = streamed(front, **QUESTION).tokens
            fields = surface(room, "back")

            assert ended(room, "back") == 0
            assert streamed(front, **QUESTION).tokens == right
            room.start("back")
            room.wait(timeout_s=PATIENCE_S)
            await_spares(front)
            assert fields - surface(room, "back") == set()
            assert streamed(front, strike=lambda _: room.kill("back"), hops=(1,), after=5, **QUESTION).tokens == right

            assert ended(room, "front") == 0
            room.start("front")
            assert until(partial(tried, partial(front.post, "/chain", QUESTION)), "it answers alone")["tokens"] == right
        assert [name for name in room.nodes if "Traceback" in noise(room, name)] == []
