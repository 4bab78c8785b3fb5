"""``meshd install``, without its download."""

from types import SimpleNamespace

from meshd.cli import run


def test_installing_makes_the_folder_for_the_settings(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.cli.install.add_engine", lambda *_: SimpleNamespace(engine="gguf", how=""))
    assert run(["install", "--state-dir", str(tmp_path / "share/meshd")]) == 0
    assert (tmp_path / "share/meshd").is_dir()
