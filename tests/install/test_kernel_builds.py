"""Which kernels each device gets, and that none is compiled twice or needlessly. A stand-in for the compiler counts its runs."""

import hashlib
import io
import json
import operator
import os
import platform
import subprocess
import sys
import zipfile
from collections import Counter
from contextlib import contextmanager
from functools import partial
from unittest.mock import AsyncMock, Mock

import httpx
import pytest
import trio
from trio.testing import MockClock

from meshd.api.admin import invites
from meshd.api.http.message import Request
from meshd.background import BackgroundScheduler
from meshd.cli.room import invited_kernels, upgrade
from meshd.errors import EngineFailed, MeshdError
from meshd.fleet.packages.installer import Installer
from meshd.fleet.packages.wheels import WheelSet
from meshd.gossip.addresses import Interface
from meshd.gossip.invites.link import JoinLink
from meshd.gossip.invites.table import InviteTable
from meshd.inference.llama_engine.kernels import build, on_demand
from meshd.install import compiler, kernels, wheel
from meshd.install.bootstrap import InstallFailed
from meshd.install.upgrade import builds
from meshd.install.upgrade.messages import BuildWheel, NodeBuild
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.system.jobs import JobResult
from meshd.vocabulary import Endpoint

AVX2 = build.Target("avx2", "linux")
OF_A_PI = build.targets_of("linux", "aarch64")


@pytest.fixture
def move_to(tmp_path, monkeypatch):
    """Change to another device's package and cache."""

    def move(name):
        monkeypatch.setattr(build, "BUILT", tmp_path / name / "built")
        monkeypatch.setattr(build, "SHIPPED", tmp_path / name / build.IN_WHEEL)
        monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / name / "cache"))

    move("first")
    return move


@pytest.fixture
def compiled(move_to, tmp_path, monkeypatch):
    """The targets that were compiled, in a tiny package with an empty cache."""
    targets = []

    def compile_c(target, _sources, output):
        targets.append(target)
        build.store(output, f"{target} {build.source_mark()}".encode())

    (tmp_path / "meshd").mkdir()
    (tmp_path / "meshd/a.py").touch()
    monkeypatch.setattr(wheel, "_PACKAGE", tmp_path / "meshd")
    monkeypatch.setattr(wheel, "_metadata_files", dict)
    monkeypatch.setattr(upgrade, "own_build", wheel.own_build.__wrapped__)
    monkeypatch.setattr(build, "compile_c", compile_c)
    monkeypatch.setattr(build, "compiler", lambda: tmp_path / "zig")
    return targets


def libraries_in(packed):
    return {name.rpartition("/")[2] for name in zipfile.ZipFile(io.BytesIO(packed)).namelist()} & set(build.BY_FILE)


def lose_the_compiler(monkeypatch):
    monkeypatch.setattr(build, "compiler", lambda: None)
    monkeypatch.setattr(compiler, "address_of", Mock(side_effect=InstallFailed("the index does not answer")))


# --- this device ------------------------------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("device", "flags", "files", "best"),
    [
        ("linux x86_64", "sse2 avx2 fma", ["avx2.so"], 1),
        ("linux x86_64", "sse2 avx2 avx_vnni", ["avx2-vnni.so", "avx2.so"], 1),
        ("linux x86_64", "sse2 avx2 avx512f avx512_vnni", ["avx512-vnni.so", "avx2-wide.so", "avx2.so"], 1),
        ("linux x86_64", "sse2 avx", [], 0),
        ("linux aarch64", "fp asimd asimddp", ["neon-dot.so", "neon.so"], 1),
        ("linux aarch64", "sse2 avx2", ["neon-dot.so", "neon.so"], 2),  # under an emulator
        ("android aarch64", "fp asimd", ["neon.so"], 1),
        ("darwin arm64", None, ["neon-dot.dylib"], 1),
        ("linux riscv64", None, [], 0),
    ],
)
def test_a_devices_own_targets_are_those_that_it_can_run(tmp_path, monkeypatch, *, device, flags, files, best):
    if flags:
        (tmp_path / "cpuinfo").write_text(f"flags\t: {flags}\n")
    system, machine = device.split()
    monkeypatch.setattr(build, "_CPUINFO", tmp_path / "cpuinfo")
    monkeypatch.setattr(sys, "platform", system)
    monkeypatch.setattr(platform, "machine", lambda: machine)
    monkeypatch.setattr(build.sysconfig, "get_platform", lambda: f"win-{machine}")
    assert [target.file for target in build.own_targets()] == files
    assert [target.file for target in build.best_targets()] == files[:best]


def test_a_second_installation_compiles_nothing(compiled, tmp_path, monkeypatch, capsys):
    for installation in ("one", "two"):
        monkeypatch.setattr(build, "BUILT", tmp_path / installation)
        kernels.supply([AVX2])
        build.build([AVX2])
        assert [path.name for path in build.BUILT.iterdir()] == ["avx2.so"]
    assert compiled == [AVX2]
    assert capsys.readouterr().err.count("compiling meshd's kernels avx2.so") == 1


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("source_mark", lambda: "meshd-kernels-of-another-source"),
        ("EXACT", ("-ffast-math",)),
        ("TUNED", ("products.c",)),
        ("PROCESSORS", {"avx2": ("x86_64", "haswell")}),
        ("COMPILER_VERSION", "0.99"),
    ],
)
def test_the_cache_serves_no_library_of_another_recipe(compiled, monkeypatch, name, value):
    before = build.cached(AVX2)
    assert (build.cached(AVX2), compiled) == (before, [AVX2])
    monkeypatch.setattr(build, name, value)
    assert (build.cached(AVX2) != before, compiled) == (True, [AVX2, AVX2])


@pytest.mark.parametrize(
    ("error", "cause"),
    [
        (subprocess.CalledProcessError(137, "zig"), "ended with 137"),
        (subprocess.TimeoutExpired("zig", 1), "not ended after 30 minutes"),
        (OSError(28, "No space left"), "No space left"),
    ],
)
def test_a_compiler_that_fails_is_named(compiled, monkeypatch, error, cause):
    monkeypatch.setattr(build, "compile_c", Mock(side_effect=error))
    with pytest.raises(InstallFailed, match=f"avx2.so cannot be compiled: .*{cause}"):
        kernels.supply([AVX2])


def test_an_offline_device_fetches_no_compiler(compiled, monkeypatch):
    lose_the_compiler(monkeypatch)
    with pytest.raises(InstallFailed, match="is set to fetch none"):
        kernels.supply([AVX2], offline=True)
    compiler.address_of.assert_not_called()


def test_only_what_is_needed_of_the_compiler_is_unpacked_and_only_with_its_hash(move_to, tmp_path, monkeypatch):
    kept = [build.COMPILER_PROGRAM, "lib/include/arm_neon.h"]
    file = tmp_path / "ziglang.whl"
    file.write_bytes(wheel.pack("z.dist-info", {f"ziglang/{name}": b"" for name in (*kept, "lib/libc/include/a.h")}))
    monkeypatch.setattr(build.importlib.util, "find_spec", lambda _name: None)
    monkeypatch.setattr(compiler, "address_of", lambda *_: str(file))
    monkeypatch.setattr(compiler, "own_wheel", lambda: ("any", "0" * 64))
    with pytest.raises(InstallFailed, match="SHA-256"):
        compiler.fetch()
    monkeypatch.setattr(compiler, "own_wheel", lambda: ("any", hashlib.sha256(file.read_bytes()).hexdigest()))
    compiler.fetch()
    found = {path for path in build.cache_folder().rglob("*") if path.is_file()}
    assert found == {build.compiler_folder() / name for name in kept}
    assert build.compiler() == build.compiler_folder() / kept[0]


def test_an_engine_hears_why_its_kernels_cannot_be_compiled_and_asks_only_once(monkeypatch):
    command = Mock(return_value=[sys.executable, "-Sc", "raise SystemExit('fetching\\nno index')"])
    monkeypatch.setattr(on_demand, "command", command)
    supply = on_demand.KernelCompiler(Mock(), Mock(), offline=True)
    for target in OF_A_PI:
        with pytest.raises(EngineFailed, match=r"^no index$"):
            supply(target)
    command.assert_called_once_with(OF_A_PI[0], offline=True)


# --- an invited device ------------------------------------------------------------------------------------------------


class Inviter:
    """A node that has only its own kernels. A Pi's requests reach it through ``on_the_way``."""

    def __init__(self, move_to, monkeypatch):
        self.config = Mock(advertise=None, advertise_http=None, may_install=True)
        self.service = Mock(save=AsyncMock(), spread=AsyncMock(return_value=[]), now=lambda: 0.0)
        self.service.table = InviteTable(KeyRing((MeshKey.generate(),)))
        self.on_the_way = lambda body: body
        self._move_to = move_to
        places = {"http": Endpoint("0.0.0.0", 8090), "mesh": Endpoint("0.0.0.0", 8091)}
        node = Mock(models=list, directory=lambda: Mock(me=None, peers=[]))
        self._api = invites.InviteApi(
            node, self.service, config=self.config, reload=Mock(), background=BackgroundScheduler(), **places
        )
        monkeypatch.setattr(invites, "interfaces", lambda: [Interface("eth0", ("192.168.1.5",))])
        monkeypatch.setattr(invites, "run_job", self._run_job)
        monkeypatch.setattr("meshd.install.offer.own_offer", dict)
        monkeypatch.setattr(httpx, "stream", self._stream)
        monkeypatch.setattr(build, "own_targets", lambda: OF_A_PI)
        build.build([AVX2])

    def invite(self, **body):
        request = Mock(Request, body=json.dumps(body).encode(), proven=True, headers={})
        return json.loads(trio.run(self._api._invite, request, Mock()).body)

    def kernels_of(self, pi, link):
        self._pi = pi
        self._move_to(pi)
        invited_kernels.take_kernels(JoinLink.parse(link))
        return [target for target in build.TARGETS if build.installed(target)]

    async def _run_job(self, words, **_options):
        try:
            kernels.supply([build.BY_FILE[words[4]]], offline="--offline" in words)
        except InstallFailed as error:
            return JobResult(1, b"", str(error))
        return JobResult(0, b"", "")

    @contextmanager
    def _stream(self, _method, _url, *, params, **_options):
        self._move_to("first")
        try:
            status, body = 200, trio.run(self._api._kernels, Mock(Request, query=params), Mock()).body
        except MeshdError as error:
            status, body = error.status, json.dumps({"error": error.json()}).encode()
        self._move_to(self._pi)
        yield Mock(status_code=status, iter_raw=lambda: [self.on_the_way(body)])


@pytest.fixture
def inviter(compiled, move_to, monkeypatch):
    return Inviter(move_to, monkeypatch)


def test_an_invite_compiles_nothing_and_the_first_pi_has_its_kernels_compiled(inviter, compiled, move_to):
    packed, links = wheel.own_wheel(), [inviter.invite()["link"] for _ in range(2)]
    assert compiled == [AVX2]
    for pi, link in zip(("pi", "another pi"), links, strict=True):
        assert inviter.kernels_of(pi, link) == OF_A_PI
        assert OF_A_PI[1].path.read_text().startswith(str(OF_A_PI[1]))
    assert compiled == [AVX2, *OF_A_PI]
    move_to("first")
    assert wheel.own_wheel() == packed  # the hash in the lines still holds


@pytest.mark.parametrize("change", [lambda body: body + b"!", lambda body: body[:40], lambda _body: b""])
def test_kernels_that_were_changed_on_the_way_are_not_taken(inviter, change, capsys):
    inviter.on_the_way = change
    assert inviter.kernels_of("pi", inviter.invite()["link"]) == []
    assert "not from the node that made this invite" in capsys.readouterr().err


def test_nothing_is_compiled_for_an_invite_that_has_ended(inviter, compiled, capsys):
    link = inviter.invite()["link"]
    inviter.service.table.revoke(0.0)
    assert (inviter.kernels_of("pi", link), compiled) == ([], [AVX2])
    assert "was revoked" in capsys.readouterr().err


def test_a_compile_never_outlasts_the_invite(inviter, monkeypatch, capsys):
    async def compile_for_ten_minutes(_words, **_options):
        try:
            await trio.sleep(600)
        finally:
            ends.append(trio.current_time())
        return JobResult(1, b"", "")

    ends = []
    link = inviter.invite(ttl_s=120)["link"]
    monkeypatch.setattr(invites, "run_job", compile_for_ten_minutes)
    monkeypatch.setattr(trio, "run", partial(trio.run, clock=MockClock(autojump_threshold=0)))
    monkeypatch.setattr(trio.to_thread, "run_sync", AsyncMock(side_effect=operator.call))
    assert inviter.kernels_of("pi", link) == []
    assert inviter.service.table.open(ends[0] + 10)
    assert "the invite would expire" in capsys.readouterr().err


def test_a_library_is_not_built_in_a_private_folder(tmp_path, monkeypatch):
    """On Windows, the mode 0o700 gives a folder its own ACL, which a file keeps when it is moved out."""
    monkeypatch.setattr(os, "mkdir", mkdir := Mock(wraps=os.mkdir))
    build.store(tmp_path / "avx2.dll", b"library")
    assert {call.args[1] for call in mkdir.call_args_list} == {0o777}
    assert list(tmp_path.iterdir()) == [tmp_path / "avx2.dll"]


def test_a_library_that_cannot_be_read_counts_as_missing(compiled, monkeypatch):
    build.build([AVX2])
    monkeypatch.setattr("pathlib.Path.read_bytes", Mock(side_effect=PermissionError))
    assert build.find(AVX2) is None


def test_both_sides_hear_that_an_offline_node_cannot_compile(inviter, monkeypatch, capsys):
    assert inviter.invite()["notice"] == ""
    lose_the_compiler(monkeypatch)
    inviter.config.may_install = False
    made = inviter.invite()
    assert "lacks the kernels of other kinds of devices" in made["notice"]
    assert inviter.invite(ask_only=True)["notice"] == ""
    assert inviter.kernels_of("pi", made["link"]) == []
    assert "neon-dot.so cannot be compiled: this device has no compiler" in capsys.readouterr().err


# --- upgraded and equipped devices ------------------------------------------------------------------------------------


def sent_to(files):
    build.build([AVX2])
    own = BuildWheel("1", upgrade.own_build(), wheel.own_wheel())
    return upgrade._with_kernels_for("pi", NodeBuild("0", "0" * 64, "idle", kernels=files), own)


@pytest.mark.parametrize(
    ("files", "added"),
    [(("neon-dot.dylib", "unknown.so"), {"neon-dot.dylib"}), (("avx2.so",), set()), (None, set(build.BY_FILE))],
)
def test_an_upgrade_brings_each_node_its_kernels_under_one_hash(compiled, files, added):
    sent = sent_to(files)
    assert libraries_in(sent.wheel) == {"avx2.so", *added} == {target.file for target in compiled}
    assert builds.files_untrusted(sent)


def test_an_upgraded_node_finds_the_kernels_that_it_was_sent(compiled, move_to, tmp_path):
    zipfile.ZipFile(io.BytesIO(sent_to(("neon.so",)).wheel)).extractall(tmp_path / "pi")
    move_to("pi")
    assert build.installed(build.BY_FILE["neon.so"])


def test_an_upgrade_says_that_it_cannot_compile(compiled, monkeypatch, capsys):
    lose_the_compiler(monkeypatch)
    assert libraries_in(sent_to(("neon.so",)).wheel) == {"avx2.so"}
    assert "neon.so cannot be compiled: the index does not answer; pi will try" in capsys.readouterr().err


def test_a_fleet_gets_the_kernels_of_its_kinds_under_one_stamp(compiled, tmp_path, monkeypatch):
    cargo = WheelSet(tmp_path / wheel.WHEEL_NAME)
    cargo.own.write_bytes(wheel.own_wheel())
    installer = Installer(Mock(dry_run=False, offline=False), cargo, Mock(folder=tmp_path), tmp_path)
    stamp, first_payload = cargo.stamp(extra="", system_site_packages=False), cargo.pack(tmp_path, [])

    def warnings_of(system):
        worker = Mock(facts=Mock(system=system, arch="aarch64"), outcome=Mock(error="", warnings=[]))
        installer.build_wheel([worker])
        return worker.outcome.warnings

    assert (warnings_of("Linux"), Counter(compiled)) == ([], Counter(OF_A_PI))  # threads compile them
    assert libraries_in(cargo.own.read_bytes()) == {"neon-dot.so", "neon.so"}
    assert cargo.stamp(extra="", system_site_packages=False) == stamp
    assert cargo.pack(tmp_path, []) != first_payload
    lose_the_compiler(monkeypatch)
    assert "neon-dot.dylib cannot be compiled" in warnings_of("Darwin")[0]
