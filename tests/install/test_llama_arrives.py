"""llama.cpp reaches real installations without a compiler or a package index: from a mirror, a neighbour and an invite."""

import json
import os
import re
import shutil
import subprocess
import sys
import venv
from contextlib import ExitStack
from pathlib import Path
from types import SimpleNamespace

import httpx
import pytest

pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")

from meshd.cli.local_room import free_ports
from meshd.cli.shared import background  # after the check for the extra
from meshd.inference.llama_engine import location
from meshd.install import offer
from meshd.install.bootstrap import OFFER_VARIABLE, sites
from tests.environment import ROOT
from tests.install.mirror import CLOSED, mirror, real_archive
from tests.models.tiny_gguf import tiny_gguf
from tests.rooms import until

pytestmark = [pytest.mark.daemon, pytest.mark.gguf, pytest.mark.skipif(sys.platform != "linux", reason="needs links")]


class Device:
    """An environment with the packages of the tests, but no engine. With ``bindings``, only llama.cpp's library is missing."""

    def __init__(self, folder, *settings, bindings=True):
        self.folder, self.state = folder, folder / "state"
        venv.create(folder, symlinks=True)
        (site,) = sites(folder)
        (site / "checkout.pth").write_text(str(ROOT))
        for package in (path for each in sys.path if each.endswith("site-packages") for path in Path(each).iterdir()):
            if package.name.startswith("llama_cpp") and bindings:
                shutil.copytree(package, site / package.name, ignore=shutil.ignore_patterns("lib"))
            elif not (
                re.match(r"llama_cpp|torch|transformers|meshd_|.*\.pth$", package.name)
                or (site / package.name).exists()
            ):
                (site / package.name).symlink_to(package)
        for record in site.glob("llama_cpp*/RECORD"):
            record.write_text(re.sub(r"(?m)^(llama_cpp/lib|lib|lib64|include|bin)/.*\n", "", record.read_text()))
        http, mesh = free_ports("127.0.0.1", 2)
        self.state.mkdir()
        lines = [f'http = "127.0.0.1:{http}"', f'mesh = "127.0.0.1:{mesh}"', "mdns = false", "threads = 1", *settings]
        (self.state / "meshd.toml").write_text("\n".join(lines))

    def meshd(self, *words, **variables):
        own = {"MESHD_STATE_DIR": str(self.state), "MESHD_INSTALL_ENGINE": "", "PIP_NO_INDEX": "1", "CXX": "absent"}
        command = [self.folder / "bin/python", "-P", "-m", "meshd", *words]
        return subprocess.run(
            command,
            env=os.environ | own | variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            check=False,
        )

    def must(self, *words, **variables):
        done = self.meshd(*words, **variables)
        assert done.returncode == 0, done.stderr
        return done.stdout

    def get(self, path):
        with background.find(self.state).client() as client:
            return client.get(path)


@pytest.fixture(scope="module")
def first(tmp_path_factory):
    folder = tmp_path_factory.mktemp("first")
    sha256, device = real_archive(folder / "llama.tar.gz"), Device(folder / "env")
    with mirror(folder) as url:
        said = device.must("install", MESHD_LLAMA_ARCHIVE=f"{url}/llama.tar.gz#sha256={sha256}")
    try:
        device.must("key", "new")
        device.must("run", str(tiny_gguf(folder / "tiny.gguf", seed=4)))
        yield SimpleNamespace(device=device, sha256=sha256, said=said)
    finally:
        background.stop(device.state)


def invite(first):
    return json.loads(first.device.must("invite", "--json"))


def test_an_archive_from_a_mirror_serves_a_model(first):
    assert first.said == "gguf is installed: llama.cpp from llama.tar.gz\n"
    assert first.device.get("/status")["state"] == "ready"


def test_a_running_node_takes_the_pinned_archive_from_its_neighbour_unless_that_is_forbidden(first, tmp_path):
    pinned = f'llama_archive = "{CLOSED}/llama.tar.gz#sha256={first.sha256}"'
    second, forbidden = (
        Device(tmp_path / "second", pinned),
        Device(tmp_path / "third", pinned, "install_engine = false"),
    )
    with ExitStack() as stack:
        for device in (second, forbidden):
            stack.callback(background.stop, device.state)
            device.must("join", invite(first)["link"])
        epoch = second.get("/mesh/peers")["self"]["epoch"]
        until(lambda: second.get("/mesh/peers")["self"]["admitted"], "its layers are verified")
        assert second.get("/mesh/peers")["self"]["epoch"] == epoch
        until(lambda: "settings forbid" in str(forbidden.get("/status")["warnings"]), "it says why it has no engine")
        assert not any(forbidden.folder.glob("lib/*/site-packages/meshd_engines"))


def test_an_invited_device_takes_all_of_llama_cpp_by_the_hash_in_its_line(first, tmp_path):
    sha256 = re.search(r"--engine gguf --llama (\w+)", invite(first)["line"])[1]
    address, device = f"{background.own_url(first.device.state)}/llama?sha256=", Device(tmp_path, bindings=False)
    for other in ("0" * 64, "../../../pyvenv.cfg"):
        assert httpx.get(address + other, trust_env=False).status_code == 404
    assert "by the inviting node" in device.must("install", "gguf", **{OFFER_VARIABLE: address + sha256})
    assert "was here already" in device.must("install")


def compiled_offer(folder):
    """Return the offer of a device that has the library inside the bindings, where pip puts one that it compiled."""
    (site,) = sites(Device(folder).folder)
    libraries = shutil.copytree(location.library_folder(), site / "llama_cpp/lib")
    with next(site.glob("llama_cpp*/RECORD")).open("a") as record:
        record.writelines(f"llama_cpp/lib/{file.name},,\n" for file in libraries.iterdir())
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(site)
        patch.delitem(sys.modules, "llama_cpp")
        return offer.own_offer()


def test_a_compiled_library_passes_by_an_offer_and_only_with_its_hashes(tmp_path):
    files = compiled_offer(tmp_path / "inviting")
    device = Device(tmp_path / "env", bindings=False)
    listing, wheel, *_ = files
    for sha256, content in files.items():
        (tmp_path / f"sha256={sha256}").write_bytes(b"other code" if sha256 == wheel else content)
    with mirror(tmp_path) as url:
        offered = {OFFER_VARIABLE: f"{url}/sha256={listing}"}
        refused = device.meshd("install", "gguf", **offered)
        assert (refused.returncode, "its SHA-256 is" in refused.stderr) == (1, True)
        (tmp_path / f"sha256={wheel}").write_bytes(files[wheel])
        assert "as the inviting node compiled it" in device.must("install", "gguf", **offered)
    assert "was here already" in device.must("install")
