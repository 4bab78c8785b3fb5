"""A daemon reads its store in one thread while it deletes a model in another."""

from meshd.models import own_files
from meshd.models.store import ModelStore
from tests.hosting.test_forms import WHOLE, installed


def test_no_reader_restores_a_model_that_is_being_deleted(tmp_path):
    *files, folder = own_files.of_model(installed(tmp_path, WHOLE).path)
    for file in files:
        file.unlink()
        ModelStore(tmp_path).models()
    assert list(folder.iterdir()) == []
