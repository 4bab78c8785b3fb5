"""A model whose name is pulled again is deleted only if it provably exists elsewhere."""

import shutil

import pytest

from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.download.variant import Variant
from tests.chain.vision.tiny import tiny_projector
from tests.models.checkpoints import CONFIG, write_model
from tests.models.download.other_programs import home, hub, store
from tests.models.tiny_gguf import tiny_gguf
from tests.models.verified import verify_shard

__all__ = ["home", "hub", "store"]


@pytest.fixture
def said():
    return []


@pytest.fixture
def logged():
    return []


@pytest.fixture
def export(tmp_path, store, said, logged):
    """Pull another version of a fine-tune."""

    def pull_version(version, name="m", **options):
        folder = write_model(tmp_path / f"export-{version}-{len(said)}", config={**CONFIG, "rope_theta": 1.0 + version})
        hooks = PullHooks(warn=said.append, log=logged.append)
        try:
            return pull(str(folder), store, PullOptions(variant=Variant(name), **options), hooks=hooks)
        finally:
            shutil.rmtree(folder)

    return pull_version


def test_the_only_copy_stays_and_gets_its_name_back(export, store, said):
    first, second = export(1), export(2)
    kept = f"m-{first.spec.digest[:8]}"
    store.sweep()
    assert verify_shard(store.get(kept).path, first.spec.whole)
    assert f"`meshd rm {kept}`" in said[-1]
    export(1)
    assert store.digests() == {"m": first.spec.digest, f"m-{second.spec.digest[:8]}": second.spec.digest}


def test_a_model_with_another_name_gets_no_third(export, store):
    first = export(1)
    store.prefer("twin", first.spec.digest)
    assert export(2).spec.digest != store.get("twin").spec.digest
    assert store.names() == ["m", "twin"]


def test_a_damaged_model_stays_too(export, store):
    first = export(1)
    for name in ("meshd-manifest.json", "meshd-backup.zip"):
        (first.path / name).write_text("{}")
    export(2)
    assert (first.path / "model.safetensors").is_file()


@pytest.mark.parametrize("hub_is", ["there", "rewritten", "forbidden"])
def test_a_model_of_the_hub_goes_only_while_the_hub_has_it(home, hub, store, export, *, logged, hub_is):
    former = pull("org/name", store)
    if hub_is == "rewritten":
        (hub.folder / "model.safetensors").write_bytes(b"other")
    export(2, "org/name", offline=hub_is == "forbidden")
    assert former.path.exists() == (hub_is != "there") == (len(store.names()) == 2)
    assert ["the hub has it" in line for line in logged] == [True] * (hub_is == "there")


def test_another_template_replaces_no_weights(tmp_path, store):
    folder = str(write_model(tmp_path / "m"))
    first = pull(folder, store)
    second = pull(folder, store, PullOptions(variant=Variant(template="{{ messages[0].content }}")))
    assert (store.models(), first.path.exists()) == ([second], False)


def test_a_folder_whose_tokenizer_has_not_come_yet_costs_no_tokenizer(tmp_path, store):
    folder = write_model(tmp_path / "m")
    first = pull(str(folder), store)
    (folder / "tokenizer.json").unlink()
    assert pull(str(folder), store) != first
    assert (first.path / "tokenizer.json").is_file()


def test_another_template_costs_no_projector(tmp_path, store):
    file = str(tiny_gguf(tmp_path / "m.gguf", layers=1))
    (tmp_path / "elsewhere").mkdir()
    projector = tiny_projector(tmp_path / "elsewhere/p.gguf")
    first = pull(file, store, PullOptions(variant=Variant(mmproj=projector)), quantised=True)
    pull(file, store, PullOptions(variant=Variant(template="{{ messages[0].content }}")), quantised=True)
    assert (first.path / "mmproj.gguf").read_bytes() == projector.read_bytes()


def test_the_hub_does_not_have_a_users_own_template(home, hub, store, export):
    former = pull("org/name", store, PullOptions(variant=Variant(template="{{ messages[0].content }}")))
    export(2, "org/name")
    assert (former.path / "chat_template.jinja").read_text() == "{{ messages[0].content }}"
