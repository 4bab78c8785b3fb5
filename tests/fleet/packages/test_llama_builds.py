"""llama.cpp reaches a fleet as its archive, or is compiled once for each kind of device and carried to the others."""

import base64
import contextlib
import io
import sys
import tarfile
import zipfile
from types import SimpleNamespace

import pytest

from meshd.fleet import agent
from meshd.fleet.actions.equip import EquipRun
from meshd.fleet.actions.upgrade import Upgrade
from meshd.fleet.device import library
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger
from meshd.fleet.packages.llama_builds import LlamaBuilds
from meshd.fleet.packages.software import InstallOptions, extra_for
from meshd.fleet.packages.wheels import WheelSet
from meshd.fleet.ssh import DeviceFailed, SshTransport
from meshd.fleet.work import Fleet
from meshd.inference.llama_engine import devices, location
from meshd.install import archives, llama
from meshd.install.wheel import WHEEL_NAME, file_name, own_wheel, pack
from tests.fleet.actions.equipping import KEY, Asker
from tests.fleet.documents import device_facts
from tests.install.mirror import keep_engines_in, mirror, real_archive, write_archive

WHEEL = "llama_cpp_python-0.3.38-py3-none-linux_x86_64.whl"


class Machine(Asker):
    """Its wheel holds the name of its kind."""

    def __init__(self, kind, *, compiler=True):
        super().__init__(stamp="0-a", torch=(False, True))
        self.kind, self.compiler, self.compiled, self.got = kind, compiler, [], None

    def ask(self, do, **request):
        if do == "compile":
            if not self.compiler:
                raise DeviceFailed("no C++ compiler")
            self.compiled.append(request["requirement"])
            return {"wheels": [WHEEL]}
        if do == "take":
            with zipfile.ZipFile(packed := io.BytesIO(), "w") as wheel:
                wheel.writestr("llama.dist-info/METADATA", self.kind)
            return {"data": base64.b64encode(packed.getvalue()).decode(), "last": True}
        if do == "build":
            assert (request["extra"], request["beside"]) == ("gguf", [WHEEL])
            with tarfile.open(request["payload"]) as tar:
                self.got = zipfile.ZipFile(tar.extractfile(WHEEL)).read("llama.dist-info/METADATA").decode()
        answer = super().ask(do, **request)
        if do == "facts":
            answer["facts"] |= {"kind": self.kind, "identity": str(id(self)), "macs": []}
        return answer


def test_one_compiler_serves_its_kind_and_later_runs(tmp_path, monkeypatch):
    monkeypatch.setattr("meshd.fleet.actions.rolling.restart", lambda worker, *_, **__: worker.read_node().node)
    cargo, wish = (
        WheelSet(tmp_path / "meshd-1-py3-none-any.whl", is_supplied=True),
        InstallOptions(model="m", gguf=True, system_site_packages=True),
    )
    with zipfile.ZipFile(cargo.own, "w") as wheel:
        wheel.writestr("meshd-1.dist-info/RECORD", "")
        wheel.writestr("meshd-1.dist-info/METADATA", 'Requires-Dist: llama-cpp-python<0.4; extra == "gguf"\n')
    ledger = Ledger(tmp_path)
    ledger.set_key([KEY])
    machines = [Machine("a", compiler=False), Machine("a"), Machine("a"), Machine("b"), Machine("c", compiler=False)]
    fleet = Fleet([Device(f"m{n}") for n in range(5)], lambda device: machines[int(device.host[1])], ledger)
    EquipRun(fleet, wish, cargo, tmp_path).run()
    assert [machine.got for machine in machines] == ["a", "a", "a", "b", None]
    assert [order for machine in machines for order in machine.compiled] == ["llama-cpp-python<0.4"] * 2
    errors = [outcome.error for outcome in fleet.outcomes]
    assert errors == [""] * 4 + ["no device of its kind compiles llama.cpp (m4: no C++ compiler)"]
    later = Machine("b")
    Upgrade(Fleet([Device("m3")], lambda _device: later, ledger), wish, cargo, tmp_path).run()
    assert (later.got, later.compiled) == ("b", [])


class Reached(Machine):
    """A real agent in a home of its own tries the archive."""

    def __init__(self, home):
        super().__init__("a")
        home.mkdir()
        self.home, self.sent, self.built, self.torch = home, 0, None, [True] * 3
        self.agent = SshTransport(["env", f"HOME={home}", "sh", "-c", agent.remote_command(sys.executable)])

    def ask(self, do, **request):
        if do == "library":
            self.sent += "payload" in request
            return self.agent.ask(do, **request)
        if do == "build" and request["archive"]:
            self.built = request
            return Asker.ask(self, do, **request)
        answer = super().ask(do, **request)
        if do == "facts":
            answer["facts"] |= {"platform": {"system": "Linux", "arch": "x86_64", "drivers": []}, "lacks_openmp": False}
        return answer


@pytest.mark.slow
@pytest.mark.gguf
@pytest.mark.parametrize("works", [True, False])
def test_a_device_compiles_only_if_the_archive_fails_its_trial_there(works, tmp_path, monkeypatch):
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    monkeypatch.setattr("meshd.fleet.actions.rolling.restart", lambda worker, *_, **__: worker.read_node().node)
    path, cargo, ledger = tmp_path / "llama.tar.gz", WheelSet(tmp_path / WHEEL_NAME, is_supplied=True), Ledger(tmp_path)
    sha256 = real_archive(path) if works else write_archive(path, {"libggml-base.so": b"for another system"})
    monkeypatch.setenv("MESHD_LLAMA_ARCHIVE", f"{path}#sha256={sha256}")
    (tmp_path / "bindings").write_bytes(pack("llama.dist-info", {"llama.dist-info/METADATA": b""}))
    monkeypatch.setattr(llama, "bindings_wheel", lambda _place: tmp_path / "bindings")
    cargo.own.write_bytes(own_wheel())
    ledger.set_key([KEY])
    device, wish = Reached(tmp_path / "home"), InstallOptions(model="m", gguf=True, system_site_packages=True)
    with contextlib.closing(device.agent):
        for _ in range(2):
            EquipRun(fleet := Fleet([Device("m")], lambda _: device, ledger), wish, cargo, tmp_path).run()
    (outcome,) = fleet.outcomes
    assert (outcome.error, len(device.compiled)) == ("", 0 if works else 1)
    assert any("its trial load fails" in warning for warning in outcome.warnings) != works
    if works:
        assert (device.sent, device.built["beside"]) == (1, [file_name(llama.PACKAGE, llama.VERSION)])
        monkeypatch.setenv("HOME", str(device.home))
        library.copy_into(tmp_path / "site", device.built["archive"])
        gpus = len(list(devices.gpus()))  # now, or this process would load the copy, and keep it for later tests
        keep_engines_in(tmp_path / "site" / location.FOLDER, monkeypatch)
        assert llama.downloads().find(llama.unpacked().files[0].sha256)
        assert llama.try_library(location.unpacked_folder(), bindings=True).gpus == gpus


@pytest.mark.parametrize(
    ("wish", "has", "room", "extra"),
    [
        (InstallOptions(model="org/name:Q4_K_M"), None, False, "gguf"),
        (InstallOptions(model="org/Name-GGUF"), None, False, "gguf"),
        (InstallOptions(model="name-iq4_xs"), None, False, "gguf"),
        (InstallOptions(model="org/name:F16", engine=False), None, False, ""),
        (InstallOptions(model="smollm2-135m"), None, False, "gguf"),
        (InstallOptions(model="smollm2-135m@bf16"), {"extra": "gguf"}, True, "engine"),
        (InstallOptions(model="hash:30"), None, False, ""),
        (InstallOptions(model="hash:30,layer_mb=5, hash:4"), None, False, ""),
        (InstallOptions(model="hash:4,smollm2-135m"), None, False, "gguf"),
        (InstallOptions(model="smollm2-135m,org/name"), None, False, "engine"),
        (InstallOptions(model="Qwen/Qwen3-0.6B,hash:4"), None, False, "engine"),
        (InstallOptions(model="hash:30,layer_mb=5,org/name:Q4_K_M"), None, False, "gguf"),
        (InstallOptions(), {"extra": "gguf"}, False, "gguf"),
        (InstallOptions(), None, True, "gguf"),
        (InstallOptions(), {"engine": True}, False, "engine"),
    ],
)
def test_the_engine_follows_the_model(wish, has, room, extra):
    facts = device_facts(arch="aarch64", environment=has)
    assert extra_for(wish, facts, room_engine="llama" if room else "") == extra


def test_a_short_name_means_torch_in_a_room_of_torch_and_where_there_is_no_llama_cpp():
    wish, facts = InstallOptions(model="qwen3-4b"), device_facts()
    assert extra_for(wish, facts, room_engine="torch") == extra_for(wish, facts, llama=False) == "engine"


@pytest.mark.parametrize(("model", "extra"), [("org/name-gguf", "engine"), ("plain", "gguf")])
def test_a_chosen_engine_stays_until_the_model_changes(model, extra):
    facts = device_facts(config=f'model = "{model}"\n', environment={"extra": extra})
    assert extra_for(InstallOptions(), facts) == extra_for(InstallOptions(model=model), facts) == extra
    assert [extra_for(InstallOptions(model=other), facts) for other in ("org/b:Q8_0", "b")] == ["gguf", "engine"]


def test_a_device_is_told_which_better_archives_it_did_not_get(tmp_path, monkeypatch):
    sent = []
    _, *others = archives.ARCHIVES["Linux", "aarch64"]
    unpinned = archives.Archive((archives.Download("cuda-13.5-arm64.tar.gz", ""),), "cuda")
    monkeypatch.setitem(archives.ARCHIVES, ("Linux", "aarch64"), (unpinned, *others))
    monkeypatch.delenv("MESHD_LLAMA_ARCHIVE", raising=False)
    monkeypatch.setattr(LlamaBuilds, "_send", lambda _self, _worker, archive: sent.append(archive))
    platform = {"system": "Linux", "arch": "aarch64", "drivers": ["cuda", "vulkan"]}
    worker = SimpleNamespace(facts=device_facts(platform=platform), device="m", outcome=SimpleNamespace(warnings=[]))
    with mirror(tmp_path) as url:
        monkeypatch.setattr("meshd.install.release_hashes.LISTING", f"{url}/absent")
        LlamaBuilds(tmp_path, WheelSet(tmp_path / WHEEL_NAME), tmp_path).prepare(worker)
    assert [archive.gpu for archive in sent] == ["vulkan"]
    (warning,) = worker.outcome.warnings
    assert "cuda-13.5-arm64.tar.gz: its hash is not pinned" in warning
