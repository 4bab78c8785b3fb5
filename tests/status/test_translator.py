"""Only the translator reads sentences, and with it an older node means the same as one of today."""

import ast
import json
import re
from pathlib import Path

import pytest

import meshd
from meshd.cli import run
from meshd.errors import PeerError
from meshd.status.documents import HiveDocument, ModelsDocument, PeerEntry, StatusDocument
from meshd.status.model import ModelState
from meshd.status.reader import read
from meshd.status.translator import status_in
from tests.status.commands import URL, node_with
from tests.status.doctor.documents import hive, own, peer
from tests.status.test_golden import golden

PACKAGE = Path(meshd.__file__).parent
SENTENCES = {"reason", "summary", "status", "warning", "refusal", "trouble", "obstacle", "mdns", "beacon"}
STATES = {state.value for state in ModelState}


def subject(node):
    """What ``x.reason``, ``x["reason"]``, ``x.reason.text`` and ``str(x.get("reason") or "")`` are about."""
    match node:
        case ast.Attribute(attr="text", value=inner) | ast.BoolOp(values=[inner, *_]) | ast.NamedExpr(value=inner):
            return subject(inner)
        case ast.Call(func=ast.Name(id="str"), args=[inner]):
            return subject(inner)
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=name)):
            return name
        case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value=name), *_]):
            return name
    return None


def texts(node):
    parts = node.elts if isinstance(node, ast.Tuple | ast.Set | ast.List) else [node]
    return {part.value for part in parts if isinstance(part, ast.Constant) and isinstance(part.value, str)}


def reads_words(node):
    """Whether it looks into a sentence, or compares a state with a bare string."""
    match node:
        case ast.Call(func=ast.Attribute(attr="startswith" | "endswith", value=value)):
            return subject(value) in SENTENCES
        case ast.Compare(left=left, comparators=[right]):
            words = texts(left) | texts(right)
            is_sentence = any(" " in text or text == "healthy" for text in words)
            about = {subject(left), subject(right)}
            return bool(about & SENTENCES and is_sentence) or ("state" in about and bool(words) and words <= STATES)
    return False


def offences(source):
    return [ast.unparse(node) for node in ast.walk(ast.parse(source)) if reads_words(node)]


@pytest.mark.parametrize(
    "source",
    [
        '(model.get("reason") or "").endswith("yet")',
        'status.reason.text.startswith("fetching")',
        'str(hive["status"]).startswith("healthy")',
        'hive.status == "no model"',
        '"damaged on this disk" in warning',
        'row["state"] in ("idle", "failed")',
    ],
)
def test_the_reading_of_a_sentence_is_found(source):
    assert offences(source)


def test_no_state_is_read_from_a_sentence_outside_the_translator():
    found = {}
    for path in sorted(PACKAGE.rglob("*.py")):
        source = path.read_text(encoding="utf-8")
        if path != PACKAGE / "status/translator.py":
            found[path.relative_to(PACKAGE).as_posix()] = offences(source)
    assert {path: lines for path, lines in found.items() if lines} == {}


def test_the_dashboard_reads_no_sentence():
    reads = re.compile(r"\.(reason|summary)(\?)?(\.(startsWith|endsWith|includes)\(| [!=]== [\"'`])")
    assert [path.name for path in PACKAGE.rglob("*.js") if reads.search(path.read_text(encoding="utf-8"))] == []


def test_a_code_counts_and_not_its_words():
    status = own(state="observer", reason="no device has its files yet", reason_code="given_up")
    assert read(StatusDocument, status).judged.is_settled
    assert status_in(status).is_settled


@pytest.mark.parametrize(
    ("node", "state"),
    [
        (peer("n1", [0, 15]), "ready"),
        (peer("n1", [0, 15], state="draining"), "draining"),
        (peer("n1", None, loading={"layers": [0, 15], "stage": "proving", "progress": 0.5}), "proving"),
        (peer("n1", None), "observer"),
    ],
)
def test_a_node_of_the_first_release_has_one_model(node, state):
    (model,) = read(PeerEntry, node).models
    assert (model.model, model.digest, model.state) == ("tiny", "d1", state)
    assert read(PeerEntry, node | {"model": None}).models == []


def test_a_summary_that_a_node_sends_stays():
    loading = [{"name": "n1", "layers": [0, 30], "progress": 0.5}]
    document = read(HiveDocument, hive(missing=[[0, 30]], loading=loading, summary="its words"))
    assert (document.summary, document.arriving) == ("its words", [])


def test_a_later_versions_state_is_printed(tmp_path, capsys):
    text = golden("one_device.json").replace('"state": "ready"', '"state": "dozing", "reason_code": "sleepy"')
    with node_with(json.loads(text)):
        for command in ("status", "ps"):
            assert run([command, "--url", URL, "--state-dir", str(tmp_path)]) == 0
            assert "dozing" in capsys.readouterr().out


def test_another_programs_json_is_refused_with_the_place():
    with pytest.raises(PeerError, match=r"models\[0\]"):
        read(ModelsDocument, {"models": [{"name": 7}]})
