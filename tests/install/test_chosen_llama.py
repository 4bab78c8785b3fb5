"""``meshd install gguf --llama``, with a mock of GitHub. The trial load is faked here."""

import json
import shutil
import sys
from pathlib import Path
from types import SimpleNamespace
from unittest.mock import Mock

import msgspec
import pytest

from meshd import cli
from meshd.cli.room.upgrade import Rollout
from meshd.fleet.device.library import install_chosen
from meshd.fleet.packages.llama_builds import LlamaBuilds
from meshd.inference.engines import forget_installed
from meshd.inference.llama_engine import location
from meshd.inference.llama_engine.conformance.identity import library_name
from meshd.install import archives, bootstrap, chosen_llama, llama, offer, release_hashes, shell
from meshd.install.archives import GPU_LOSS, Platform, Trial, TrialFailed
from meshd.install.bootstrap import InstallFailed
from meshd.install.engines import LlamaSources, install_engine
from meshd.install.llama_choice import PINNED, BuildTarget, LlamaChoice
from meshd.install.upgrade.messages import AskBuild, BuildWheel, NodeBuild
from tests import move_pin
from tests.fleet.documents import device_facts
from tests.install.mirror import keep_engines_in, mirror, write_archive

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the archives are those of POSIX")

TAG = "b99000"
CPU = f"llama-{TAG}-bin-ubuntu-x64.tar.gz"


class GitHub:
    """The releases of a mock, and a device that downloads from it."""

    def __init__(self, folder, url):
        self.folder = folder
        self.url = url
        self.pin = f"{folder / 'pin'}#sha256={write_archive(folder / 'pin', {'libllama.so': b'pin'})}"

    def publish(self, text=b"newer", digest="sha256:{}", names=(CPU,)):
        (self.folder / TAG).mkdir(exist_ok=True)
        hashes = {name: write_archive(self.folder / TAG / name, {"a/libllama.so": text}) for name in names}
        assets = [{"name": name, "digest": digest and digest.format(sha256)} for name, sha256 in hashes.items()]
        (self.folder / f"{TAG}.json").write_text(json.dumps({"assets": assets}))
        return hashes

    def install(self, library=None, *, gpu=False, **sources):
        """Install, and return the text of the library that the device then runs."""
        install_engine("gguf", LlamaSources(archive=self.pin, gpu=gpu, **sources), library and str(library))
        return running()


def running():
    return (location.library_folder() / "libllama.so").read_text()


def write(folder, files):
    for name, text in files.items():
        (folder / name).parent.mkdir(parents=True, exist_ok=True)
        (folder / name).write_text(text)
    return folder


@pytest.fixture
def github(tmp_path, monkeypatch):
    def try_library(folder, **_options):
        if (folder / "libllama.so").read_text() == "crashes":
            raise TrialFailed("it crashes")
        backend = folder / "libggml-cuda.so"
        if backend.exists() and backend.read_text() == "broken":
            return Trial(0, ("libggml-cuda.so does not load",))
        return Trial(int(backend.exists()))

    keep_engines_in(tmp_path / "engines", monkeypatch)
    monkeypatch.setattr(archives, "this_platform", lambda: Platform("Linux", "x86_64"))
    monkeypatch.setattr(llama, "has_bindings", lambda: True)
    monkeypatch.setattr(llama, "try_library", try_library)
    monkeypatch.delenv("LLAMA_CPP_LIB_PATH", raising=False)
    monkeypatch.setattr("meshd.install.downloads.pip_settings", lambda _: {})
    with mirror(tmp_path) as url:
        monkeypatch.setattr(release_hashes, "LISTING", url + "/{tag}.json")
        monkeypatch.setattr(archives, "RELEASE_URL", url + "/{tag}")
        yield GitHub(tmp_path, url)
    forget_installed()


@pytest.mark.parametrize("name", [TAG, "v1.1.0", "1.1.0"])
def test_a_release_stays_and_is_repaired_offline_until_the_pin_is_chosen(github, name):
    github.publish()
    write(github.folder, {"v1.1.0/nightly-tag.txt": f"{TAG}\n"})
    assert github.install(name) == "newer"
    assert location.pinned_folder()
    shutil.rmtree(github.folder / TAG)
    assert github.install() == "newer"
    shutil.rmtree(location.chosen_folder())
    assert location.library_folder() is None
    assert github.install() == "newer"
    assert (github.install("pinned"), github.install()) == ("pin", "pin")
    kept = (location.engines_folder() / location.CHOSEN).rglob("*")
    assert [path.name for path in kept if path.is_file()] == [location.CHOICE_FILE]


@pytest.mark.parametrize(
    ("release", "cause"),
    [
        ({"text": b"crashes"}, "nothing has changed: .*crashes"),
        ({"digest": "sha256:" + "0" * 64}, "not the expected 0000"),
        ({"digest": None}, "no archive with a published hash"),
        (None, "HTTP 404"),
    ],
)
def test_a_refused_release_leaves_the_former_library(github, release, cause):
    github.install(write(github.folder / "own", {"libllama.so": "own", "libggml.so": "g"}))
    if release:
        github.publish(**release)
    with pytest.raises(InstallFailed, match=cause):
        github.install(TAG)
    assert (running(), github.install()) == ("own", "own")


@pytest.mark.parametrize(
    ("given", "home", "ggml", "backends"),
    [
        ("", "build/bin", "build/bin", "build/bin"),
        ("", "llama-b1", "llama-b1", "llama-b1"),
        ("", "lib", "lib", "bin"),
        ("", "lib/{}-linux-gnu/llama", "lib/{}-linux-gnu", "lib/{}-linux-gnu/ggml/backends0"),
        ("Cellar/llama.cpp/1", "Cellar/llama.cpp/1/lib", "opt/ggml/lib", "opt/ggml/libexec"),
    ],
    ids=["CMake", "archive", "conda", "Debian", "Homebrew"],
)
def test_a_folder_is_copied_with_what_it_needs(github, given, home, ggml, backends):
    files = {
        f"{home}/libllama.so.1": "\0libggml.so.0\0libomp.so.5\0",
        f"{home}/libllama.so.0.9.0": "stale",
        f"{home}/libomp.so.5": "needed",
        f"{home}/libssl.so": "unrelated",
        f"{ggml}/libggml.so.0": "\0@rpath/libggml-base.so.0\0",
        f"{ggml}/libggml-base.so.0": "base",
        f"{backends}/libggml-cpu-armv8.2_1.so": "cpu",
        f"{backends}/libggml-cpu-armv8.2_2.so": "cpu",
    }
    prefix = write(github.folder / "p", {name.format(bootstrap.architecture()): text for name, text in files.items()})
    github.install(prefix / given)
    folder = location.library_folder()
    github.install(prefix / given)
    shutil.rmtree(prefix)
    assert location.library_folder() == folder
    order = (folder / location.LOAD_ORDER_FILE).read_text().split()
    assert order == ["libggml-base.so", "libggml.so", "libllama.so"]
    copied = {path.name for path in folder.glob("lib*") if not path.is_symlink()}
    assert copied == {*order, "libomp.so.5", "libggml-cpu-armv8.2_1.so", "libggml-cpu-armv8.2_2.so"}
    assert (folder / "libggml-base.so.0").samefile(folder / "libggml-base.so")
    assert "libomp" in running()


def test_cudas_sibling_folder_and_the_data_of_rocblas_are_copied(github):
    data = {"rocblas/library/Kernels.so-000-gfx90a-xnack+.hsaco": "a", "hipblaslt/library/gfx1151/Tensile.dat": "b"}
    libraries = {
        **dict.fromkeys(("libllama.so", "libggml.so", "libhipblaslt.so.1"), "own"),
        "libggml-cuda.so": "\0libcublas.so.12\0",
        "libggml-hip.so": "\0librocblas.so.5\0",
        "librocblas.so.5": "\0libhipblaslt.so.1\0",
    }
    runtime = {"libcublas.so.12": "\0libcublasLt.so.12\0", "libcublasLt.so.12": "c"}
    write(github.folder / "cudart-llama-b1-bin-ubuntu-cuda-12.4-x64", dict.fromkeys(runtime, "older"))
    write(github.folder / "cudart-llama-b2-bin-ubuntu-cuda-12.8-x64", runtime)
    github.install(write(github.folder / "llama-b2", libraries | data))
    assert {name: (location.library_folder() / name).read_text() for name in data | runtime} == data | runtime


def test_a_data_folder_in_an_archive_cannot_lead_outside(tmp_path):
    write_archive(tmp_path / "a", {"rocblas/library/../../../out": b"x", "rocblas/library/link": "../../.."})
    archives.unpack(tmp_path / "a", tmp_path / "library")
    assert [path.name for path in tmp_path.rglob("*") if path.is_file() or path.is_symlink()] == ["a"]


@pytest.mark.parametrize("backend", [{"libggml-cuda.so": "broken"}, {}])
def test_a_build_that_loses_the_gpu_is_refused_from_a_peer_and_a_warning_locally(github, capsys, backend):
    old = write(github.folder / "old", {"libllama.so": "old", "libggml.so": "g", "libggml-cuda.so": "works"})
    new = write(github.folder / "new", {"libllama.so": "new", "libggml.so": "g", **backend})

    def from_peer(**sources):
        file = chosen_llama.carry(chosen_llama.resolve(str(new)), github.folder / "carried")
        return github.install(file.parent, **sources)

    github.install()
    assert from_peer(gpu=True) == "new"  # The device had no GPU to lose.
    assert ("does not load" in capsys.readouterr().err) == bool(backend)
    github.install(old)
    with pytest.raises(InstallFailed, match=GPU_LOSS):
        from_peer(gpu=True)
    assert (running(), from_peer(gpu=False)) == ("old", "new")
    github.install(old)
    assert github.install(new, gpu=True) == "new"
    assert "warning: this device loses its GPU" in capsys.readouterr().err


def test_an_engine_reports_the_name_of_the_chosen_library(github, monkeypatch):
    github.publish()
    github.install(TAG)
    monkeypatch.setattr(location, "loading_folder", location.library_folder)
    assert library_name() == TAG


def test_the_systems_libraries_are_not_copied(github):
    github.install(write(github.folder / "usr", {"libllama.so": "\0libc.so.6\0", "libggml.so": "g", "libc.so.6": "c"}))
    assert not (location.library_folder() / "libc.so.6").exists()


@pytest.mark.parametrize("words", [["gguf", "--llama", "latest"], ["--llama", ""], ["torch", "--llama", "pinned"]])
def test_wrong_usage(words, capsys):
    assert cli.run(["install", *words]) == 2
    assert capsys.readouterr().err.count("\n") == 1


def test_the_latest_choice_wins_between_an_overlay_and_its_base(tmp_path, monkeypatch):
    def enter(*names):
        (tmp_path / names[0]).mkdir(exist_ok=True)
        keep_engines_in(tmp_path / names[0], monkeypatch)
        monkeypatch.setattr(location, "engines_folders", lambda: [tmp_path / name for name in names])

    for number, names in enumerate([("overlay", "base"), ("base",)] * 2):
        enter(*names)
        chosen_llama.record(LlamaChoice(f"b{number}"), None)
        enter("overlay", "base")
        assert chosen_llama.current().name == f"b{number}"


@pytest.mark.parametrize(
    "fields",
    [
        {"name": "../b1"},
        {"files": {"../a": "0" * 64}},
        {"files": {"a": "../b"}},
        {"files": {"a": 1}},
        {"files": {f"a{number}": "0" * 64 for number in range(129)}},
        {"target": {"system": "x" * 65, "arch": "x86_64"}},
        {"target": {"system": "Linux", "arch": "x86_64", "features": ["avx"] * 257}},
    ],
)
def test_an_invalid_choice_is_refused_in_a_message_and_in_a_file(tmp_path, fields):
    choice = {"name": TAG, **fields}
    with pytest.raises(msgspec.ValidationError, match="llama"):
        msgspec.msgpack.decode(msgspec.msgpack.encode({"llama": choice}), type=AskBuild)
    (tmp_path / chosen_llama.CARRIED_FILE).write_bytes(msgspec.json.encode(choice))
    with pytest.raises(bootstrap.InstallFailed, match="cannot be read"):
        chosen_llama.resolve(str(tmp_path))


def test_a_release_may_have_a_later_minor_version_of_cuda():
    names = [
        f"{prefix}llama-{TAG}-bin-ubuntu-cuda-{cuda}-x64.tar.gz"
        for cuda in ("12.99", "13.0")
        for prefix in ("", "cudart-")
    ]
    best, _ = LlamaChoice(TAG, dict.fromkeys(names, "0" * 64)).suitable(Platform("Linux", "x86_64", ("cuda",)))
    assert [file.name for file in best.files] == names[:2]


@pytest.mark.parametrize(("allows_upgrades", "runs"), [(True, "own"), (False, "pin")])
def test_an_invite_carries_the_choice_only_with_consent(github, monkeypatch, allows_upgrades, runs):
    github.install(write(github.folder / "own", {"libllama.so": "own", "libggml.so": "g"}))
    monkeypatch.setattr(offer.metadata, "version", lambda _: llama.VERSION)
    monkeypatch.setattr(offer, "installed_wheel", lambda *_: b"bindings")
    offered = offer.own_offer()
    for sha256, file in offered.items():
        (github.folder / f"sha256={sha256}").write_bytes(file if isinstance(file, bytes) else file.read_bytes())
    keep_engines_in(github.folder / "invited", monkeypatch)
    github.pin = None
    address = f"{github.url}/sha256={next(iter(offered))}"
    assert github.install(offer=address, allows_upgrades=allows_upgrades) == runs


def test_a_fleets_device_gets_its_own_archive_without_a_network(github, monkeypatch):
    hashes = github.publish(names=(CPU, CPU.replace("x64", "arm64")))
    monkeypatch.setenv("MESHD_LLAMA_MIRROR", f"{github.url}/{TAG}")
    github.install(TAG)
    worker = SimpleNamespace(facts=device_facts(platform={"system": "Linux", "arch": "aarch64"}))
    builds = LlamaBuilds(github.folder / "ledger", None, github.folder / "scratch")
    (carried := github.folder / "carried").mkdir()
    for file in builds.carried(worker, builds.choice(worker)):
        shutil.copy(file, carried)
    shutil.rmtree(github.folder / TAG)
    keep_engines_in(github.folder / "pi", monkeypatch)
    monkeypatch.setattr(archives, "this_platform", lambda: worker.facts.platform)
    assert github.install(carried) == "newer"
    assert list(chosen_llama.shared_files()) == [hashes[CPU.replace("x64", "arm64")]]


NEWER = LlamaChoice("custom-1", {"custom-1": "1" * 64}, BuildTarget("Linux", "x86_64"))


@pytest.mark.parametrize(
    ("chosen", "node", "sent"),
    [
        (NEWER, {}, [NEWER]),
        (NEWER, {"llama": NEWER.name}, []),
        (PINNED, {"llama": NEWER.name}, [PINNED]),
        (None, {"llama": NEWER.name, "build": "0" * 64}, [None]),
        (NEWER, {"refusal": "its owner has not allowed upgrades"}, []),
        (NEWER, {"llama_misfit": "it is for Linux", "build": "0" * 64}, [None]),
        (NEWER, {"llama": None, "build": "0" * 64}, [None, NEWER]),
    ],
)
def test_a_rolling_upgrade_sends_the_library_only_where_it_is_needed_and_allowed(chosen, node, sent):
    upgraded = NodeBuild("1", "1" * 64, "idle", llama=PINNED.name)
    rollout = Rollout(None, None, timeout_s=1, accept_gap=False)
    rollout.build_of = Mock(return_value=msgspec.structs.replace(upgraded, **node))
    rollout._upgrade = Mock(return_value=upgraded)
    rollout.run(BuildWheel("1", "1" * 64, b"", chosen), [Mock(is_draining=False)], downgrade=False)
    assert [call.args[2].llama for call in rollout._upgrade.call_args_list] == sent


@pytest.mark.parametrize(("build", "sent"), [("1" * 64, [NEWER]), ("0" * 64, [NEWER, None])])
def test_a_rolling_upgrade_continues_without_a_library_that_loses_the_gpu(monkeypatch, capsys, build, sent):
    monkeypatch.setattr("meshd.cli.room.upgrade._with_kernels_for", lambda _name, _runs, wheel: wheel)
    rollout = Rollout(None, None, timeout_s=1, accept_gap=False)
    rollout.build_of = Mock(return_value=NodeBuild("1", build, "idle", llama=PINNED.name))
    rollout._install = Mock(side_effect=[f"its engine gguf: {GPU_LOSS}", ""])
    rollout._wait_until_redundant = rollout._view = rollout._order = rollout._try = Mock(return_value=None)
    rollout._until_it_serves = Mock(return_value=NodeBuild("1", "1" * 64, "idle"))
    rollout.run(BuildWheel("1", "1" * 64, b"", NEWER), [Mock(is_draining=False)], downgrade=True)
    assert [call.args[1].llama for call in rollout._install.call_args_list] == sent
    assert f"does not get llama.cpp custom-1, because {GPU_LOSS}" in capsys.readouterr().out


def test_a_fleets_device_keeps_its_library_instead_of_losing_its_gpu(tmp_path, monkeypatch):
    site = Path("lib/python3/site-packages")
    (tmp_path / site).mkdir(parents=True)
    (tmp_path / "old" / site / "meshd_engines/chosen").mkdir(parents=True)
    monkeypatch.setattr(bootstrap, "environment", lambda: tmp_path / "old")
    monkeypatch.setattr(shell, "run", Mock(side_effect=[shell.CommandResult(1, text) for text in (GPU_LOSS, "crash")]))
    assert install_chosen(tmp_path, tmp_path, TAG) == f"it does not get llama.cpp {TAG}, because {GPU_LOSS}"
    assert (tmp_path / site / "meshd_engines/chosen").exists()
    with pytest.raises(InstallFailed, match="crash"):
        install_chosen(tmp_path, tmp_path, TAG)


def test_moving_the_pin_replaces_every_hash_if_the_bindings_match_the_release(github, monkeypatch):
    hashes = github.publish(names=[file.name.replace(location.RELEASE, TAG) for file in archives.all_files()])
    version = b"set(LLAMA_VERSION_MAJOR 1) set(LLAMA_VERSION_MINOR 77) set(LLAMA_VERSION_PATCH 0)"
    source = {f"top/{move_pin.COMMIT_FILE}": b"abc\n", f"top/{move_pin.VERSION_FILE}": version}
    source_hash = write_archive(github.folder / "source", source)
    monkeypatch.setattr(bootstrap, "address_of", lambda *_: f"{github.url}/source")
    monkeypatch.setattr(move_pin, "TAG_URL", f"{github.url}/tag")
    root = Path(move_pin.__file__).parents[1]
    write(github.folder, {"tag": '{"object": {"sha": "def"}}'})
    with pytest.raises(InstallFailed, match="for commit abc"):
        move_pin.moved(root, "9.9.9", TAG)
    write(github.folder, {"tag": '{"object": {"sha": "abc"}}'})
    text = "".join(move_pin.moved(root, "9.9.9", TAG).values())
    old = [location.RELEASE, llama.VERSION, llama.SOURCE.sha256, *(file.sha256 for file in archives.all_files())]
    assert [word for word in old if word and word in text] == []
    assert [word for word in (TAG, "9.9.9", "1.77.0", source_hash, *hashes.values()) if word not in text] == []
