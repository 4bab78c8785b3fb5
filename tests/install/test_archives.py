"""Which archive of llama.cpp a device takes, what it refuses, and what it does instead. The trial load is faked here."""

import hashlib
import json
import os
import shutil
import socket
import subprocess
import sys
import tarfile
import zipfile
from types import SimpleNamespace

import msgspec
import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.cli.install import add_engine
from meshd.config import Config
from meshd.inference import engines as table
from meshd.inference.llama_engine import location
from meshd.install import archives, bootstrap, downloads, engines, llama, offer, release_hashes, source_build, wheel
from meshd.install.archives import OPENMP, Archive, Download, Platform, Trial, TrialFailed
from meshd.install.bootstrap import InstallFailed
from meshd.install.downloads import Downloads
from meshd.install.engines import InstalledEngine, LlamaSources, install_engine
from tests.install.mirror import CLOSED, keep_engines_in, mirror, write_archive

pytestmark = pytest.mark.skipif(sys.platform == "win32", reason="the archives are those of POSIX")


@pytest.mark.parametrize(
    ("machine", "kinds"),
    [
        (Platform("Linux", "x86_64"), ["ubuntu-x64"]),
        (Platform("Linux", "x86_64", ("cuda", "vulkan")), ["ubuntu-cuda-12.8-x64", "ubuntu-vulkan-x64", "ubuntu-x64"]),
        (Platform("Darwin", "aarch64"), ["macos-arm64"]),
        (Platform("Windows", "x86_64", ("vulkan",)), ["win-vulkan-x64", "win-cpu-x64"]),
        (Platform("Windows", "x86_64", ("cuda",)), ["win-cuda-13.5-x64", "win-cuda-12.4-x64", "win-cpu-x64"]),
        (Platform("Windows", "aarch64", ("cuda",)), ["win-cuda-13.5-arm64", "win-cpu-arm64"]),
        (Platform("Windows", "x86_64", ("rocm",)), ["win-rocm-10.0-x64", "win-cpu-x64"]),
        (Platform("Linux", "x86_64", ("rocm",)), ["ubuntu-rocm-10.0-x64", "ubuntu-x64"]),
        (Platform("Linux", "aarch64", ("cuda",)), ["ubuntu-cuda-13.5-arm64", "ubuntu-arm64"]),
        (Platform("Linux", "armv7l"), []),
        (Platform("Linux with musl", "x86_64"), []),
    ],
)
def test_archives_for_a_gpu_come_first_and_only_with_its_driver(machine, kinds):
    names = [each.name.removesuffix(".zip").removesuffix(".tar.gz") for each in archives.suitable(machine)]
    assert names == [f"llama-{location.RELEASE}-bin-{kind}" for kind in kinds]


def test_only_libraries_are_unpacked_and_nothing_outside_the_folder(tmp_path):
    members = {
        "llama-b1/libllama.so.1": b"library",
        "llama-b1/libllama.so": "libllama.so.1",
        "llama-b1/llama-server": b"tool",
        "llama-b1/libllama-common.so": b"of tools",
        "../../libggml.so": b"flat",
        "llama-b1/libout.so": "../..",
    }
    write_archive(tmp_path / "a", members)
    with zipfile.ZipFile(tmp_path / "b", "w") as zipped:
        zipped.writestr("llama.dll", "windows")
        zipped.writestr("llama-cli.exe", "tool")
    for name in "ab":
        archives.unpack(tmp_path / name, tmp_path / "x/y")
    found = {path.name: path.read_bytes() for path in (tmp_path / "x/y").iterdir()}
    assert found == {
        "libllama.so.1": b"library",
        "libllama.so": b"library",
        "libggml.so": b"flat",
        "llama.dll": b"windows",
    }
    assert sorted(os.listdir(tmp_path)) == ["a", "b", "x"]  # noqa: PTH208
    (tmp_path / "a").write_text("<html>")
    with pytest.raises(InstallFailed, match="no tar or zip"):
        archives.unpack(tmp_path / "a", tmp_path / "x")


def test_a_download_is_kept_only_with_its_hash_and_its_size(tmp_path, monkeypatch):
    (tmp_path / "file").write_bytes(b"content")
    kept, sha256 = Downloads(tmp_path / "kept"), hashlib.sha256(b"content").hexdigest()
    with mirror(tmp_path) as url:
        for place, wanted, cause in ((f"{url}/file", "0" * 64, "SHA-256"), (f"{url}/absent", sha256, "HTTP 404")):
            with pytest.raises(InstallFailed, match=cause):
                kept.fetch(place, wanted)
        assert not any(kept.folder.iterdir())
        kept.fetch(f"{url}/file", sha256).write_bytes(b"cOntent")
    assert kept.fetch(str(tmp_path / "file"), sha256).read_bytes() == b"content"
    monkeypatch.setattr(downloads, "MAX_BYTES", 3)
    with pytest.raises(InstallFailed, match="larger"):
        kept.fetch(str(tmp_path / "file"), "0" * 64)


def test_a_silent_server_is_given_up_and_not_asked_again(tmp_path, monkeypatch):
    monkeypatch.setattr(downloads, "CONNECT_S", 0.05)
    monkeypatch.setattr(downloads, "PAUSE_S", 0.0)
    kept = Downloads(tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as silent:
        for cause in ("does not answer .nothing in", "did not answer"):
            with pytest.raises(InstallFailed, match=cause):
                kept.fetch(f"http://127.0.0.1:{silent.getsockname()[1]}/file", "0" * 64)


class Device:
    """A library is a text that says what its trial load does."""

    def __init__(self, folder, monkeypatch):
        self.folder, self.compiler, self.torch = folder, True, True
        keep_engines_in(folder / "engines", monkeypatch)
        monkeypatch.setattr(archives, "this_platform", lambda: Platform("Linux", "x86_64", ("vulkan",)))
        monkeypatch.setattr(engines.metadata, "distributions", lambda **_: [])
        monkeypatch.setattr(engines, "ensure_pip", lambda _: None)
        monkeypatch.setattr(engines, "_torch", lambda **_: self._add(self.torch, "no wheel", "torch"))
        monkeypatch.setattr(engines, "_compiled_llama", lambda: self._add(self.compiler, "no compiler", "gguf"))
        monkeypatch.setattr(llama, "has_bindings", lambda: True)
        monkeypatch.setattr(llama, "try_library", self._try)
        monkeypatch.setattr(llama, "openmp_runtime", lambda _: b"borrowed")
        self._monkeypatch = monkeypatch

    def publish(self, gpu, cpu):
        def archive(name, text, driver=""):
            return Archive((Download(name, write_archive(self.folder / name, {"a/libllama.so": text})),), driver)

        pinned = archive("gpu", gpu, "vulkan"), archive("cpu", cpu)
        self._monkeypatch.setattr(archives, "ARCHIVES", {("Linux", "x86_64"): pinned})
        return LlamaSources(str(self.folder))

    def _add(self, works, reason, engine):
        if not works:
            raise InstallFailed(reason)
        return InstalledEngine(engine, "otherwise")

    def _try(self, folder, bindings, kind):
        text = (folder / "libllama.so").read_text()
        if text == "crashes" or (text == OPENMP and not (folder / OPENMP).exists()):
            raise TrialFailed(text)
        return Trial(int(text == "finds a GPU"), ("Vulkan0 aborts",) if text == "finds a broken GPU" else ())


@pytest.fixture
def device(tmp_path, monkeypatch):
    yield Device(tmp_path, monkeypatch)
    table.forget_installed()


@pytest.mark.parametrize(
    ("gpu", "taken", "said"),
    [
        (b"finds a GPU", "gpu", ""),
        (b"works", "cpu", "gpu: it finds no GPU"),
        (b"crashes", "cpu", "gpu: crashes"),
        (b"finds a broken GPU", "cpu", "gpu: Vulkan0 aborts"),
    ],
)
def test_the_trial_load_decides_and_only_the_archive_in_use_is_kept(device, gpu, taken, said, capsys):
    sources = device.publish(gpu, b"works")
    assert install_engine(None, sources) == InstalledEngine("gguf", f"from {taken}")
    assert said in capsys.readouterr().err
    assert [path.name for path in llama.downloads().folder.iterdir()] == [llama.unpacked().files[0].sha256]
    assert install_engine(None, LlamaSources(CLOSED)) == InstalledEngine("gguf", "")


def test_an_archive_that_has_failed_is_fetched_again_only_with_other_drivers(device, monkeypatch, capsys):
    def fetched():
        install_engine("auto", sources)
        said = capsys.readouterr().err
        assert "Vulkan0 aborts" in said
        return "fetching gpu" in said

    sources = device.publish(b"finds a broken GPU", b"works")
    assert [fetched(), fetched(), fetched()] == [True, False, False]
    monkeypatch.setattr(archives, "this_platform", lambda: Platform("Linux", "x86_64", ("vulkan",), "2.41"))
    assert [fetched(), fetched()] == [True, False]
    shutil.rmtree(engines.known_obstacle(sources.candidates()[0]).rpartition("delete ")[2])
    assert fetched()


def test_every_hash_is_whole_and_cuda_comes_with_its_libraries():
    everything = [archive for choices in archives.ARCHIVES.values() for archive in choices]
    assert {len(file.sha256) for archive in everything if archive.is_pinned for file in archive.files} == {64}
    # `make pin` fills in this last hash too.
    unpinned = {archive.name for archive in everything if not archive.is_pinned}
    assert unpinned <= {"llama-b12651-bin-ubuntu-cuda-13.5-arm64.tar.gz"}
    assert all(len(archive.files) == 1 + (archive.gpu == "cuda") for archive in everything)
    assert archives.ARCHIVES["Windows", "x86_64"][1].files[1].name == "cudart-llama-bin-win-cuda-12.4-x64.zip"


@pytest.mark.parametrize(
    ("digest", "taken", "said"),
    [
        ("sha256:{}", "gpu", ""),
        ("sha256:" + "0" * 64, "cpu", "not the expected 0000"),
        ("md5:{}", "cpu", "has no SHA-256 of gpu"),
        (None, "cpu", "gpu: its hash is not pinned, and GitHub does not tell it: 127.0.0.1"),
    ],
)
def test_an_archive_without_a_pinned_hash_needs_the_one_of_its_release(
    device, monkeypatch, capsys, *, digest, taken, said
):
    device.publish(b"finds a GPU", b"works")
    gpu, cpu = archives.ARCHIVES["Linux", "x86_64"]
    runtime = Download("runtime", write_archive(device.folder / "runtime", {"b/libcudart.so.13": b""}))
    archives.ARCHIVES["Linux", "x86_64"] = Archive((Download("gpu", ""), runtime), gpu.gpu), cpu
    if digest:
        listed = {"assets": [{"name": "gpu", "digest": digest.format(gpu.files[0].sha256)}]}
        (device.folder / "release").write_text(json.dumps(listed))
    with mirror(device.folder) as url:
        monkeypatch.setattr(release_hashes, "LISTING", f"{url}/release")
        assert install_engine(None, LlamaSources(url)) == InstalledEngine("gguf", f"from {taken}")
    assert said in capsys.readouterr().err
    assert llama.unpacked().is_pinned
    assert (location.unpacked_folder() / "libcudart.so.13").exists() == (taken == "gpu")


@given(
    st.binary()
    | st.sampled_from(["[]", "[1]", "[[]]", '[{"name": []}]', '"a"']).map(lambda text: f'{{"assets": {text}}}'.encode())
)
def test_a_damaged_list_of_a_release_is_refused(listing):
    with pytest.raises(InstallFailed):
        release_hashes.hash_untrusted(listing, "a")


def test_an_archive_that_did_not_arrive_is_asked_for_again(device):
    sources = device.publish(b"finds a GPU", b"works")
    (device.folder / "gpu").rename(device.folder / "away")
    assert install_engine("auto", sources).how == "from cpu"
    (device.folder / "away").rename(device.folder / "gpu")
    assert install_engine("auto", sources).how == "from gpu"


@pytest.mark.parametrize(
    ("machine", "asked", "said"),
    [
        (Platform("Linux", "x86_64", ("cuda",), "2.36"), ["ubuntu-x64"], "needs glibc 2.38, and this system has 2.36"),
        (Platform("Linux", "x86_64", ("cuda",), "2.41", "too old"), ["ubuntu-x64"], "12.8-x64.tar.gz: too old"),
        (Platform("Linux", "x86_64", ("cuda",), "2.100"), ["ubuntu-cuda-12.8-x64", "ubuntu-x64"], "unreachable"),
        (Platform("Linux", "x86_64", ("rocm",), rocm_obstacle="no HIP"), ["ubuntu-x64"], "x64.tar.gz: no HIP"),
        (
            Platform("Windows", "x86_64", ("cuda",), cuda13_obstacle="too old"),
            ["win-cuda-12.4-x64.zip", "win-cpu-x64.zip"],
            "13.5-x64.zip: too old",
        ),
        (Platform("Linux", "x86_64", ("vulkan",), "2.31"), [], "needs glibc 2.34"),
        (Platform("Linux", "aarch64", ("vulkan",), "2.4"), [], "needs glibc 2.38"),
        (Platform("Darwin", "aarch64", macos="13.2.1"), [], "needs macOS 13.3, and this Mac has 13.2.1"),
        (Platform("Darwin", "aarch64", macos="13.3"), ["macos-arm64"], "unreachable"),
    ],
)
def test_an_archive_that_cannot_run_is_not_fetched(device, monkeypatch, capsys, *, machine, asked, said):
    def fetch(_self, place, _sha256):
        places.append(place.partition("-bin-")[2].removesuffix(".tar.gz"))
        raise InstallFailed("unreachable")

    places = []
    monkeypatch.setattr(archives, "this_platform", lambda: machine)
    monkeypatch.setattr(Downloads, "fetch", fetch)
    install_engine("auto", LlamaSources(CLOSED))
    assert places == asked
    assert said in capsys.readouterr().err


@pytest.mark.parametrize(
    ("choice", "compiler", "torch", "engine"),
    [
        ("auto", True, True, "torch"),
        ("auto", True, False, "gguf"),
        (None, True, True, "gguf"),
        (None, False, True, "torch"),
        ("gguf", True, True, "gguf"),
    ],
)
def test_without_an_archive_the_next_way_is_taken_and_the_reason_said(
    device, choice, *, compiler, torch, engine, capsys
):
    device.compiler, device.torch = compiler, torch
    assert install_engine(choice, LlamaSources(CLOSED)) == InstalledEngine(engine, "otherwise")
    assert "127.0.0.1:1 does not answer" in capsys.readouterr().err


def test_a_device_that_is_to_use_no_gpu_fetches_no_archive_for_one(device):
    settings = Config(llama_mirror=device.publish(b"finds a GPU", b"works").mirror, device="cpu")
    assert install_engine(None, LlamaSources.of(settings)).how == "from cpu"


def test_a_library_that_fails_its_trial_is_not_installed(device):
    device.compiler = False
    with pytest.raises(InstallFailed, match=r"cpu: crashes; llama.cpp cannot be compiled: no compiler\Z"):
        install_engine("gguf", device.publish(b"crashes", b"crashes"))
    table.forget_installed()
    assert (location.library_folder(), table.ENGINES["llama"].installed) == (None, False)


def test_an_engine_whose_installation_was_cut_short_is_missing_until_it_is_finished(device, monkeypatch):
    def power_cut(**_):
        (device.folder / "half-1.dist-info").mkdir()
        there.add("torch")
        raise KeyboardInterrupt

    def installed():
        table.forget_installed()
        return table.ENGINES["torch"].installed

    there, finish = {"transformers"}, engines._torch
    monkeypatch.setattr(table.importlib.util, "find_spec", lambda name: SimpleNamespace(origin=name in there or None))
    monkeypatch.setattr(engines, "_torch", power_cut)
    with pytest.raises(KeyboardInterrupt):
        install_engine("torch", LlamaSources())
    assert not installed()
    monkeypatch.setattr(engines, "_torch", finish)
    install_engine("torch", LlamaSources())
    assert (installed(), (device.folder / "half-1.dist-info").exists()) == (True, False)


def test_a_damaged_library_is_unpacked_again_without_a_network(device):
    install_engine("gguf", device.publish(b"finds a GPU", b"works"))
    (location.library_folder() / "libllama.so").write_text("crashes")
    assert install_engine("gguf", LlamaSources(CLOSED)) == InstalledEngine("gguf", "from gpu")


def test_an_owners_archive_replaces_the_pinned_one_and_gets_openmp(device):
    install_engine("gguf", device.publish(b"finds a GPU", b"works"))
    own = f"{device.folder / 'own'}#sha256={write_archive(device.folder / 'own', {'libllama.so': OPENMP.encode()})}"
    assert [install_engine("gguf", LlamaSources(CLOSED, own)).how for _ in range(2)] == ["from own", ""]
    assert (location.library_folder() / OPENMP).read_bytes() == b"borrowed"


def test_a_library_that_the_owner_names_gets_only_its_bindings(device, monkeypatch):
    (device.folder / "libllama.so").write_text("works")
    monkeypatch.setenv("LLAMA_CPP_LIB_PATH", str(device.folder))
    monkeypatch.setattr(llama, "has_bindings", lambda: False)
    monkeypatch.setattr(llama, "_install_bindings", (installed := []).append)
    assert (install_engine(None, LlamaSources(CLOSED)).how, installed) == (f"from {device.folder}", [None])


def test_options_for_cmake_ask_for_a_build(device, monkeypatch):
    monkeypatch.setenv("CMAKE_ARGS", "-DGGML_HIP=ON")
    assert install_engine("gguf", device.publish(b"finds a GPU", b"works")).how == "otherwise"


def test_a_build_fits_the_memory_and_stays_out_of_tmp(tmp_path, monkeypatch):
    monkeypatch.delenv("CMAKE_BUILD_PARALLEL_LEVEL", raising=False)
    monkeypatch.setattr(source_build, "memory_mb", lambda: 1900)
    _, settings = source_build.order(tmp_path, llama.REQUIREMENT, source_build.recipe())
    assert (settings["CMAKE_BUILD_PARALLEL_LEVEL"], settings["TMPDIR"]) == ("1", str(tmp_path))
    assert [source_build.jobs(4, ram_mb) for ram_mb in (500, 3000, 16_000, 0)] == [1, 2, 4, 4]


def test_the_bindings_are_taken_out_of_the_source_without_its_long_paths(tmp_path, monkeypatch):
    names = ("PKG-INFO", "llama_cpp/__init__.py", f"vendor/{'deep/' * 60}page.svelte")
    sha256 = write_archive(tmp_path / "source.tar.gz", {f"top/{name}": b"" for name in names})
    (tmp_path / "llama-cpp-python").mkdir()
    (tmp_path / "llama-cpp-python/index.html").write_text('<a href="../source.tar.gz#sha256=0">')
    monkeypatch.setattr(llama, "SOURCE", Download("source.tar.gz", sha256))
    monkeypatch.setattr(bootstrap, "output_of", lambda *_: "")
    monkeypatch.setattr(tarfile.TarFile, "extractall", pytest.fail)
    monkeypatch.delenv("PIP_NO_INDEX", raising=False)
    with mirror(tmp_path) as url:
        monkeypatch.setenv("PIP_INDEX_URL", url)
        with zipfile.ZipFile(llama.bindings_wheel(tmp_path)) as wheel:
            found = [name.rpartition("/")[2] for name in wheel.namelist()]
    assert found == ["METADATA", "__init__.py", "WHEEL", "RECORD"]


def test_a_compiled_library_is_offered_only_to_a_processor_that_fits(tmp_path):
    (tmp_path / "cpuinfo").write_text("flags\t: fpu sse4_2 avx2 avx512f hypervisor\nvmx flags : sse_not\n")
    features = archives.cpu_features(tmp_path / "cpuinfo")
    offered = offer.LlamaOffer("Linux", "x86_64", llama.VERSION, "0" * 64, tuple(features))
    assert features == {"sse4_2", "avx2", "avx512f"}
    machine = Platform("Linux", "x86_64")
    assert offered.misfit(machine, features | {"amx_tile"}) == ""
    assert "avx512f" in offered.misfit(machine, features - {"avx512f"})
    assert "x86_64" in offered.misfit(Platform("Linux", "aarch64"), features)
    assert "NVIDIA" in offer.LlamaOffer("Linux", "x86_64", llama.VERSION, "0" * 64, gpu="cuda").misfit(
        machine, features
    )
    assert "ROCm" in offer.LlamaOffer("Linux", "x86_64", llama.VERSION, "0" * 64, gpu="rocm").misfit(machine, features)
    name = archives.ARCHIVES["Linux", "x86_64"][0].name
    cuda = offer.LlamaOffer("Linux", "x86_64", llama.VERSION, "0" * 64, archive_name=name, gpu="cuda")
    assert "glibc" in cuda.misfit(Platform("Linux", "x86_64", ("cuda",), "2.35"), features)


@given(st.binary() | st.text().map(lambda text: f'{{"system":"","arch":"","version":"","wheel":"{text}"}}'.encode()))
def test_a_damaged_offer_is_refused(data):
    with pytest.raises(InstallFailed):
        offer.read_untrusted(data)


def test_the_bindings_load_on_android_from_this_devices_folder(tmp_path):
    (tmp_path / "llama_cpp/lib").mkdir(parents=True)
    (tmp_path / "llama_cpp/lib/libllama.so").touch()
    (tmp_path / "llama_cpp/__init__.py").write_text(
        "import os, sys; print(sys.platform, os.environ['LLAMA_CPP_LIB_PATH'])"
    )
    (tmp_path / "diskcache.py").touch()
    code = "import sys, numpy, sysconfig, uuid; sysconfig.get_paths(); sys.platform = 'android'\n"
    code += "import meshd.inference.llama_engine.bindings; print(sys.platform)"
    variables = {**os.environ, "PYTHONPATH": str(tmp_path), "LLAMA_CPP_LIB_PATH": ""}
    shown = subprocess.check_output([sys.executable, "-c", code], env=variables, text=True)
    assert shown.split() == ["linux", str(tmp_path / "llama_cpp/lib"), "android"]


@pytest.mark.parametrize(
    ("engine", "during", "after"), [("none", True, True), ("gguf", True, False), (None, False, False)]
)
def test_a_node_adds_no_engine_beside_the_installer_or_against_its_flag(engine, during, after, tmp_path, monkeypatch):
    monkeypatch.setenv("XDG_DATA_HOME", str(tmp_path))
    (site := bootstrap.environment() / "lib/python3/site-packages").mkdir(parents=True)
    keep_engines_in(site / location.FOLDER, monkeypatch)
    monkeypatch.setattr(sys, "prefix", str(bootstrap.environment()))
    seen = set()
    monkeypatch.setattr(bootstrap.subprocess, "call", lambda *_, **__: seen.add(bool(engines.why_not_by_itself())) or 0)
    bootstrap._join_and_equip(tmp_path / "meshd", engine, "LINK", "")
    assert (seen, bool(engines.why_not_by_itself())) == ({during}, after)
    monkeypatch.setattr(sys, "prefix", sys.base_prefix)
    assert "not in an environment" in engines.why_not_by_itself()


@pytest.mark.slow
def test_a_missing_package_is_the_whole_message_and_the_next_attempt_asks_the_inviting_node(device, monkeypatch):
    def serve(content):
        sha256 = hashlib.sha256(content).hexdigest()
        (device.folder / f"sha256={sha256}").write_bytes(content)
        return sha256

    device.publish(b"crashes", b"works")
    about = b"Metadata-Version: 2.1\nName: bindings\nVersion: 1\nRequires-Dist: absent-cache>=5\n"
    bindings = wheel.pack("bindings-1.dist-info", {"bindings-1.dist-info/METADATA": about})
    library = (serve((device.folder / "cpu").read_bytes()),)
    offered = offer.LlamaOffer("Linux", "x86_64", "1", serve(bindings), archive=library, archive_name="cpu")
    address = f"{device.folder}/sha256={serve(msgspec.json.encode(offered))}"
    monkeypatch.setenv("PIP_NO_INDEX", "1")
    monkeypatch.setenv("PIP_DRY_RUN", "1")
    monkeypatch.setattr(llama, "PACKAGE", "bindings")
    monkeypatch.setattr(llama, "VERSION", "1")
    monkeypatch.setattr(llama, "has_bindings", lambda: False)
    with pytest.raises(InstallFailed, match=r"\A[^:;]+: pip finds no absent-cache>=5 for this device; [^:;]+\Z"):
        install_engine("gguf", LlamaSources(CLOSED, offer=address, gpu=False))
    monkeypatch.setattr(llama, "has_bindings", lambda: True)
    assert install_engine("gguf", LlamaSources(CLOSED, gpu=False)).how == "from cpu, by the inviting node"
    assert not any(location.engines_folder().glob(".*"))


def test_the_command_asks_the_room_before_the_mirror(device, monkeypatch):
    device.publish(b"crashes", b"works")
    for name, content in {"lying": b"other code", "honest": (device.folder / "cpu").read_bytes()}.items():
        (device.folder / name).mkdir()
        (device.folder / name / "llama").write_bytes(content)
    with mirror(device.folder) as url:
        names = ("without", "lying", "honest")
        places = [f"{url.removeprefix('http://')}/{name}" for name in names]
        peers = [SimpleNamespace(is_alive=True, engine="llama", http=f"http://{at}", http_address=at) for at in places]
        monkeypatch.setattr("meshd.cli.shared.background.peers", lambda _: SimpleNamespace(peers=peers))
        assert add_engine("gguf", Config(llama_mirror=CLOSED, device="cpu")).how == "from cpu"
