"""Which kernels a checkout and a wheel get, and that none is compiled twice. A stand-in for the compiler counts its runs."""

import json
import sys
from importlib import metadata
from unittest.mock import AsyncMock, Mock

import pytest
import trio

from meshd.api.admin import invites
from meshd.api.http.message import Request
from meshd.gossip.addresses import Interface
from meshd.inference.llama_engine.kernels import build
from meshd.links.identity.mesh_key import KeyRing, MeshKey
from meshd.vocabulary import Endpoint

AVX2 = build.Target("avx2", "linux")


@pytest.fixture
def compiled(tmp_path, monkeypatch):
    """The targets that were compiled, in an empty checkout with an empty cache."""
    targets = []

    def compile_c(target, _sources, output):
        targets.append(target)
        output.write_text(f"{target} {build.source_mark()}")

    monkeypatch.setattr(build, "compile_c", compile_c)
    monkeypatch.setattr(build, "BUILT", tmp_path / "built")
    monkeypatch.setenv("XDG_CACHE_HOME", str(tmp_path / "cache"))
    return targets


@pytest.mark.parametrize(
    ("system", "flags", "files"),
    [
        ("linux", "sse2 avx2 fma", ["avx2.so"]),
        ("linux", "avx2 avx_vnni", ["avx2-vnni.so", "avx2.so"]),
        ("linux", "avx2 avx512f avx512_vnni", ["avx512-vnni.so", "avx2-wide.so", "avx2.so"]),
        ("linux", "fp asimd asimddp", ["neon-dot.so", "neon.so"]),
        ("linux", "sse2 avx", []),
        ("darwin", None, ["avx2.dylib", "neon-dot.dylib"]),
    ],
)
def test_a_devices_own_targets_are_those_that_it_can_run(tmp_path, monkeypatch, system, flags, files):
    if flags:
        (tmp_path / "cpuinfo").write_text(f"flags\t: {flags}\n")
    monkeypatch.setattr(build, "_CPUINFO", tmp_path / "cpuinfo")
    monkeypatch.setattr(sys, "platform", system)
    assert [target.path.name for target in build.own_targets()] == files


def test_another_checkout_and_an_installation_compile_only_what_the_cache_lacks(compiled, tmp_path, monkeypatch):
    build.build([AVX2], fill_cache=True)
    assert build.missing() == [target for target in build.TARGETS if target != AVX2]
    monkeypatch.setattr(build, "BUILT", tmp_path / "elsewhere")
    build.build()
    assert (len(compiled), build.missing()) == (len(build.TARGETS), [])
    assert [target for target in build.TARGETS if not target.path.read_text().startswith(str(target))] == []
    assert [path.name for path in build.cache_folder().glob("*/*")] == ["avx2.so"]


@pytest.mark.parametrize(
    ("owner", "name", "value"),
    [
        (build, "source_mark", lambda: "meshd-kernels-of-another-source"),
        (build, "EXACT", ("-ffast-math",)),
        (build, "TUNED", ("products.c",)),
        (build, "PROCESSORS", {"avx2": ("x86_64", "haswell")}),
        (metadata, "version", lambda _package: "0.99"),
    ],
)
def test_the_cache_serves_no_library_of_another_recipe(compiled, monkeypatch, owner, name, value):
    before = build.cached(AVX2)
    assert (build.cached(AVX2), compiled) == (before, [AVX2])
    monkeypatch.setattr(owner, name, value)
    assert (build.cached(AVX2) != before, compiled) == (True, [AVX2, AVX2])


def test_an_invite_says_that_its_wheel_lacks_kernels_until_the_node_has_packed_another(compiled, monkeypatch):
    monkeypatch.setattr(invites, "interfaces", lambda: [Interface("eth0", ("192.168.1.5",))])
    monkeypatch.setattr(invites, "own_wheel", lambda: b"a wheel")
    monkeypatch.setattr("meshd.install.offer.own_offer", dict)

    def started():
        service = Mock(save=AsyncMock(), spread=AsyncMock(return_value=[]))
        service.table.ring = KeyRing((MeshKey.generate(),))
        places = {"http": Endpoint("0.0.0.0", 8090), "mesh": Endpoint("0.0.0.0", 8091)}
        config = Mock(advertise=None, advertise_http=None)
        return invites.InviteApi(Mock(models=list), service, config=config, reload=Mock(), **places)

    def notice(api, **body):
        request = Mock(Request, body=json.dumps(body).encode(), proven=True, headers={})
        return json.loads(trio.run(api._invite, request, Mock()).body)["notice"]

    build.build([AVX2])
    node = started()
    assert "lacks 11 of its 12 builds of kernels" in notice(node)
    assert notice(node, ask_only=True) == ""
    build.build()
    assert "make kernels-all" in notice(node)
    assert notice(started()) == ""
