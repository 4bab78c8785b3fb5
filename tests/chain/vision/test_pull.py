"""A pull brings the model's projector along."""

from dataclasses import replace

import pytest

from meshd.errors import ModelRefused
from meshd.models.download.pull import PullHooks, PullOptions, pull
from meshd.models.download.variant import Variant
from meshd.models.formats.manifest import write_manifest
from meshd.models.formats.sidecars import DRAFT_HEAD, PROJECTOR, record_of
from meshd.models.storage import backup
from meshd.models.storage.incoming_sidecar import IncomingSidecar
from meshd.models.storage.store import ModelStore
from tests.chain.vision.tiny import tiny_projector
from tests.models.download.hub_server import Hub
from tests.models.tiny_gguf import tiny_gguf


@pytest.fixture
def store(tmp_path):
    return ModelStore.under(tmp_path / "state")


@pytest.fixture
def file(tmp_path):
    (tmp_path / "files").mkdir()
    return tiny_gguf(tmp_path / "files" / "Tiny-1B-Q8_0.gguf", layers=1)


def pulled(source, store, endpoint=None, **options):
    told = []
    hooks = PullHooks(warn=told.append)
    model = pull(str(source), store, PullOptions(**options), hooks=hooks, quantised=True, endpoint=endpoint)
    return model, " ".join(told)


@pytest.mark.parametrize("name", ["mmproj-Tiny-1B-f16.gguf", "tiny-1b.mmproj-Q8_0.gguf", "mmproj-model-f16.gguf"])
def test_one_beside_the_file_is_added_without_changing_the_digest_and_counts_as_memory(file, store, name):
    blind, _ = pulled(file, store)
    record = record_of(tiny_projector(file.with_name(name)))
    seeing, _ = pulled(file, store)
    assert (blind.manifest.projector, seeing.manifest.projector) == (None, record)
    assert record_of(seeing.path / PROJECTOR.file) == record
    assert seeing.manifest.spec == blind.manifest.spec
    assert seeing.spec.layer_bytes[0] > blind.spec.layer_bytes[0] + record.size_bytes


@pytest.mark.parametrize(
    ("name", "options", "why"),
    [
        ("mmproj-Other-2B-f16.gguf", {}, "named after another model"),
        ("mmproj-F16.gguf", {"width": 64}, "belongs to another model"),
        ("mmproj-F16.gguf", {"more": {"v.deepstack.0.fc1.weight": (2, 2)}}, "DeepStack"),
    ],
)
def test_one_that_does_not_fit_is_left_out_with_the_cause(file, store, name, options, why):
    tiny_projector(file.with_name(name), **options)
    model, told = pulled(file, store)
    assert model.manifest.projector is None
    assert why in told


def test_the_user_may_name_one_and_another_name_for_the_model_keeps_it(file, store, tmp_path):
    given = tiny_projector(tmp_path / "eyes.gguf")
    with pytest.raises(ModelRefused, match="not a vision projector"):
        pulled(file, store, variant=Variant(mmproj=file))
    pulled(file, store, variant=Variant(mmproj=given), reuse=True)
    model, _ = pulled(file, store, variant=Variant(name="other"), reuse=True)
    assert model.manifest.projector == record_of(model.path / PROJECTOR.file) == record_of(given)


@pytest.mark.parametrize("has_another", [False, True])
def test_the_same_weights_under_another_name_cost_the_first_name_nothing(file, store, tmp_path, has_another):
    record = record_of(tiny_projector(file.with_name("mmproj-F16.gguf")))
    first, _ = pulled(file, store)
    with backup.changing(first.path):
        (first.path / DRAFT_HEAD.file).write_bytes(b"head")
        head = record_of(first.path / DRAFT_HEAD.file)
        write_manifest(first.path, replace(first.manifest, draft_head=head))
        (first.path / "generation_config.json").write_text('{"temperature": 0.1}')
    copy = tmp_path / "backup.gguf"
    copy.write_bytes(file.read_bytes())
    if has_another:
        tiny_projector(copy.with_name("mmproj-F16.gguf"), seed=2)
    _, told = pulled(copy, store)
    kept = store.get(first.name)
    assert (kept.manifest.projector, kept.manifest.draft_head) == (record, head)
    assert PROJECTOR.is_in(kept.path, record)
    assert DRAFT_HEAD.is_in(kept.path, head)
    assert (kept.path / "generation_config.json").read_text() == '{"temperature": 0.1}'
    assert ("gets its projector too" in told) == has_another


@pytest.mark.slow
def test_the_best_of_a_repository_is_taken_and_a_damaged_one_is_fetched_again(file, store):
    pytest.importorskip("huggingface_hub")
    best = tiny_projector(file.with_name("mmproj-F16.gguf"))
    tiny_projector(file.with_name("mmproj-BF16.gguf"), seed=2)
    with Hub(file.parent).running() as hub:
        model, _ = pulled("org/name", store, endpoint=hub.endpoint)
        assert model.manifest.projector == record_of(best)
        (model.path / PROJECTOR.file).write_bytes(b"rot")
        pulled(model.name, store, endpoint=hub.endpoint)
    assert record_of(model.path / PROJECTOR.file) == record_of(best)


def test_a_transfer_from_neighbours_resumes_and_installs_only_the_right_bytes(file, store):
    data = tiny_projector(file.with_name("mmproj-F16.gguf")).read_bytes()
    model, _ = pulled(file, store)
    (model.path / PROJECTOR.file).unlink()
    with pytest.raises(ModelRefused, match="arrived corrupted"):
        IncomingSidecar(store, model.path, PROJECTOR).write(PROJECTOR.file, 0, data[::-1])
    assert not IncomingSidecar(store, model.path, PROJECTOR).write(PROJECTOR.file, 0, data[:100])
    assert not (model.path / PROJECTOR.file).exists()
    incoming = IncomingSidecar(store, model.path, PROJECTOR)
    assert incoming.wanted()[0].have_bytes == 100
    assert incoming.write(PROJECTOR.file, 100, data[100:])
    assert (model.path / PROJECTOR.file).read_bytes() == data
