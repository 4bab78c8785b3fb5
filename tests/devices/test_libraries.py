"""``make test-libraries``: nodes with another llama.cpp, installed by ``meshd install gguf --llama``, beside pinned ones.

Later releases are imitated by patching the pinned source (`supplies/other_libraries.py`).
"""

import contextlib
import functools
import json
import subprocess
import sys
from unittest import mock

import gguf
import pytest

from benchmarks.rigs import gguf_file
from meshd.cli.local_room import LocalRoom
from meshd.install import overlay
from meshd.models.storage.store import ModelStore
from tests.devices.supplies.other_libraries import NEW_NAMES, from_conda, from_npm, patched
from tests.models.tiny_deepseek4 import tiny_deepseek4
from tests.models.tiny_gguf import served_logits, tiny_gguf
from tests.released.checkout import SIXTH_RELEASE, code_from, export
from tests.rooms import meshd, one_line, serving, streamed, until

PATIENCE_S = 600.0
FLAGS = ("--threads", "1", "--capacity-mb", "900")
PROMPT = list(range(10, 90))
REQUEST = {"prompt": None, "tokens": PROMPT, "max_tokens": 400, "drafts": False}
TINY_MODELS = {
    "smollm3": lambda path: tiny_gguf(path, "smollm3", layers=8, tied=False, endless=True),
    "deepseek4": tiny_deepseek4,
}
# This program loads a model as a worker does, and prints the engine's labels and the processes that it has started.
LOAD = """
import json, sys
from meshd.inference.llama_engine.__main__ import load
from meshd.inference.worker.calls.messages import WorkerConfig
from meshd.vocabulary import LayerRange
children = []
sys.addaudithook(lambda event, details: event == "subprocess.Popen" and children.append(str(details[1])))
config = WorkerConfig(sys.argv[1], LayerRange(0, 4), kernels=sys.argv[2], kv_type=sys.argv[3])
_, loaded = load(config, lambda _part: None)
print(json.dumps({"arith": loaded.arith, "layout": loaded.layout, "version": loaded.version, "children": children}))
"""


def new_installation(folder):
    """Return the Python of a new environment, which sees this one's packages and writes only to itself."""
    place = overlay.make(folder)
    (place / "overlay.json").unlink()  # Otherwise a node would restart with the Python of the base installation.
    return overlay.python_of(place)


def using(python):
    """Return a context in which commands and nodes are started with ``python``."""
    return mock.patch.object(sys, "executable", str(python))


def run(python, state, *words, status=0):
    with using(python):
        done = meshd(*map(str, words), "--state-dir", str(state), timeout_s=PATIENCE_S)
    assert done.returncode == status, done.stderr
    return done


def install(python, state, library, status=0):
    done = run(python, state, "install", "gguf", "--llama", library, status=status)
    print(f"\n--llama {library}\n{done.stderr}{done.stdout}")
    return done


def pull(source, state, python=sys.executable):
    run(python, state, "pull", source)
    (model,) = ModelStore.under(state).models()
    return model


@pytest.fixture(scope="module")
def python_with(tmp_path_factory):
    """A function that returns the Python of an installation with a patched library."""

    @functools.cache
    def installed(name):
        folder = tmp_path_factory.mktemp(name)
        python = new_installation(folder)
        install(python, folder / "state", patched(name))
        return python

    return installed


@pytest.fixture(scope="module")
def llama(tmp_path_factory):
    """A tiny Llama. With tied embeddings, it would repeat one token whatever its KV cache holds."""
    folder = tmp_path_factory.mktemp("llama")
    return pull(tiny_gguf(folder / "tiny.gguf", layers=4, tied=False, endless=True), folder)


@contextlib.contextmanager
def replicas(model, **pythons):
    """Yield a room in which each named node holds the whole model, and runs with the given Python."""
    with LocalRoom(model.name, store=model.path.parent, common=FLAGS) as room:
        for name, python in pythons.items():
            with using(python):
                room.add(name, "--layers", str(model.spec.whole))
        room.wait(replicas=len(pythons), timeout_s=PATIENCE_S)
        yield room


def status_of(room, name):
    with room.client(name) as client:
        return client.get("/status")


def generate(room, *route, **changes):
    with room.client(route[0]) as client:
        return streamed(client, route=list(route), **REQUEST | changes)


def fail_over(room, entry, *route, **changes):
    """Kill the last node of ``route`` a quarter into a response. Return the response and the report of its failover."""
    request = REQUEST | changes
    with room.client(entry) as client:
        after = request["max_tokens"] // 4
        response = streamed(client, route=list(route), strike=lambda _: room.kill(route[-1]), after=after, **request)
    (recovery,) = response.final["recoveries"]
    print(f"\n{recovery}")
    return response, recovery


def bits_of(response):
    return response.tokens, response.final["logit"]


def test_the_pin_keeps_its_labels_and_starts_without_a_check(llama, tmp_path):
    def load(kernels, kv_type):
        return json.loads(subprocess.check_output([sys.executable, "-c", LOAD, llama.path, kernels, kv_type]))

    released = export(SIXTH_RELEASE, tmp_path)
    for settings in (("auto", "f16"), ("auto", "q8"), ("library", "f16")):
        with code_from(released):
            before = load(*settings)
        assert before["layout"]
        assert load(*settings) == before | {"children": []}


def test_a_minor_release_computes_the_same_bits_and_shares_its_kv_cache(python_with):
    model = gguf_file.pulled(gguf_file.quantised(gguf_file.smollm2("135M"), gguf_file.FOLDER, "Q4_K_M"))
    request = {"prompt": "The days of the week are Monday, Tuesday,", "tokens": None, "max_tokens": 96}
    with replicas(model, pinned=sys.executable, newer=python_with("minor")) as room:
        pinned, newer = (status_of(room, name) for name in room.nodes)
        assert newer["engine_info"]["version"] != pinned["engine_info"]["version"]
        assert newer["engine_info"]["kernels"] == pinned["engine_info"]["kernels"] != "library"
        assert "libmtmd" in one_line("\n".join(each for each in newer["warnings"] if "this llama.cpp" in each))
        wanted = generate(room, "pinned", **request)
        response, recovery = fail_over(room, "pinned", "newer", **request)
    assert "Wednesday" in response.text
    assert bits_of(response) == bits_of(wanted)
    assert recovery["exact"]
    assert recovery["copied_tokens"]


def renamed(source, target, old, new):
    """Copy a GGUF file, and give its architecture a new name."""
    reader = gguf.GGUFReader(source)
    writer = gguf.GGUFWriter(target, new)
    for key, field in reader.fields.items():
        if not key.startswith(("GGUF.", "general.architecture")):
            writer.add_key_value(key.replace(f"{old}.", f"{new}."), field.contents(), *field.types)
    for tensor in reader.tensors:
        writer.add_tensor(tensor.name, tensor.data, raw_dtype=tensor.tensor_type)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_tensors_to_file()
    writer.close()
    return target


@pytest.mark.parametrize(("old", "new"), NEW_NAMES.items())
def test_a_new_architecture_is_sharded_and_survives_a_kill(python_with, tmp_path, old, new):
    original = TINY_MODELS[old](tmp_path / "original.gguf")
    source = renamed(original, tmp_path / "tiny.gguf", old, new)
    pinned = new_installation(tmp_path / "pinned")
    refused = run(pinned, tmp_path, "pull", source, status=1)
    assert "meshd install gguf --llama" in refused.stderr.splitlines()[-1]

    newer = python_with("architecture")
    model = pull(source, tmp_path, newer)
    *_, cut, end = model.spec.boundaries(model.stride)
    assert cut
    with LocalRoom(model.name, store=model.path.parent, common=FLAGS) as room:
        with using(newer):
            room.add("first", "--layers", f"0..{cut}")
            room.store = None  # The others fetch their layers.
            room.add("last", "--layers", f"{cut}..{end}")
        serving(room, "first", (0, cut, 1), (cut, end, 1))
        with using(pinned):
            late = room.add("late")
        advice = f"late is not used: its llama.cpp lacks the architecture '{new}': run `meshd install gguf --llama"
        hive = functools.partial(run, newer, room.nodes["first"].home, "hive")
        until(lambda: advice in " ".join(hive().stdout.split()), "hive names the command")
        assert not status_of(room, "late")["layers"]

        install(pinned, late.home, patched("architecture"))
        room.wait(replicas=2, timeout_s=PATIENCE_S)
        response, recovery = fail_over(room, "first", "first", "last")
        assert "is not used" not in hive().stdout
    assert (recovery["to"], recovery["exact"]) == ("late", True)
    assert recovery["copied_tokens"]
    logits = served_logits(original, PROMPT + response.tokens[:-1], prompt=len(PROMPT))
    assert response.tokens == logits[len(PROMPT) - 1 :].argmax(-1).tolist()


@pytest.mark.parametrize(("victim", "survivor"), [("changed", "pinned"), ("pinned", "changed")])
@pytest.mark.parametrize("change", ["state", "graph"])
def test_no_kv_cache_crosses_between_libraries_that_differ(python_with, llama, change, victim, survivor):
    has_same_bits = change == "state"
    with replicas(llama, pinned=sys.executable, changed=python_with(change)) as room:
        assert any(change in warning for warning in status_of(room, "changed")["warnings"])
        wanted = generate(room, victim)
        response, recovery = fail_over(room, survivor, victim)
        assert status_of(room, survivor)["counters"]["copy_received_bytes"] == 0
    assert (recovery["copied_tokens"], recovery["exact"]) == (0, has_same_bits)
    assert (bits_of(response) == bits_of(wanted)) == has_same_bits


@pytest.mark.parametrize(
    ("change", "architecture", "warning"),
    [
        ("operand", "gemma3", "FLASH_ATTN_EXT with unknown operands"),
        ("in-place", "qwen35", "fails the check of moving recurrent states"),
    ],
)
def test_what_meshd_does_not_recognise_is_left_to_the_library(python_with, tmp_path, change, architecture, warning):
    source = tiny_gguf(tmp_path / "tiny.gguf", architecture, layers=4, kind="F32", tied=False, endless=True)
    with replicas(pull(source, tmp_path), pinned=sys.executable, changed=python_with(change)) as room:
        status = status_of(room, "changed")
        wanted, found = (generate(room, name, max_tokens=20) for name in ("pinned", "changed"))
    assert warning in " ".join(status["warnings"])
    assert status["engine_info"]["kernels"] != "library"
    assert found.tokens == wanted.tokens


def engine_version(room):
    room.wait(timeout_s=PATIENCE_S)
    return status_of(room, "node")["engine_info"]["version"]


def assert_refused(room, python, library, reason):
    """Assert that installing ``library`` fails in one line, and that the node keeps serving."""
    home = room.nodes["node"].home
    before = bits_of(generate(room, "node", max_tokens=20))
    refusal = install(python, home, library, status=1)
    assert reason in one_line(refusal.stderr)
    assert bits_of(generate(room, "node", max_tokens=20)) == before


def test_a_broken_library_is_refused_and_the_former_one_stays(llama, tmp_path):
    python = new_installation(tmp_path)
    with replicas(llama, node=python) as room:
        home = room.nodes["node"].home
        pinned = engine_version(room)
        install(python, home, patched("minor"))
        chosen = engine_version(room)
        assert chosen != pinned
        assert_refused(room, python, patched("crash"), "it crashes")
        assert_refused(room, python, patched("major"), "llama.cpp 2.0")
        assert_refused(room, python, patched("tensor"), "tensor struct")
        run(python, home, "restart")
        assert engine_version(room) == chosen
        install(python, home, "pinned")
        assert engine_version(room) == pinned


def test_older_builds_by_others_are_refused_with_the_reason(llama, tmp_path):
    python = new_installation(tmp_path)
    with replicas(llama, node=python) as room:
        assert_refused(room, python, from_conda(), "older than llama.cpp")
        assert_refused(room, python, from_npm(), "undefined symbol: llama_model_meta_arr_n")
