"""A peer asks a node to delete the unfinished downloads of a model that was deleted from the room."""

from contextlib import ExitStack

import pytest

from meshd.cli.local_room import LocalRoom
from meshd.cli.pulling.keepers import OwnRoom
from meshd.models.download.pull import pull
from meshd.models.spread.messages import Acknowledged, DeleteDownload
from meshd.models.storage.store import ModelStore
from tests.room.models.large_model import FILE, hub_with_model, met

pytest.importorskip("llama_cpp")
pytestmark = pytest.mark.daemon


def interrupt_download(store, name):
    with store.downloads.running(f"a pull of {name}", name) as folder:
        (folder / "layer-00000.safetensors").write_bytes(bytes(1000))
    return folder


def test_a_node_keeps_the_download_of_its_own_model_and_deletes_another(tmp_path):
    store = ModelStore.under(tmp_path)
    with hub_with_model(tmp_path / "hub", 36) as hub:
        own = pull(str(hub.folder / FILE), store, quantised=True).name
    folders = [interrupt_download(store, name) for name in (own, "poet")]
    with LocalRoom("") as room, ExitStack() as stack:
        home = room.add("asks").home
        room.add("keeps", "--models-dir", str(store.root), "--model", own, "--room-models")
        met(room)
        keepers = OwnRoom(stack, home, ModelStore.under(home))
        (keeper,) = (node for node, name in keepers.nodes().items() if name == "keeps")
        for name in (own, "poet"):
            keepers.ask(keeper, DeleteDownload(name), Acknowledged)
        # The node may have begun a download of its own meanwhile.
        assert [(folder / "layer-00000.safetensors").exists() for folder in folders] == [True, False]
        assert {download.name for download in store.downloads.all()} == {own}
