"""Only the translator reads sentences, and with it an older node means the same as one of today."""

import ast
import json
import re
from collections import defaultdict
from functools import cache
from pathlib import Path

import pytest

import meshd
from meshd.cli import run
from meshd.errors import BadFrame, PeerError, StageUnavailable
from meshd.links.fault import UnknownStreamKind, from_err, to_err
from meshd.status.documents import HiveDocument, ModelsDocument, PeerEntry, StatusDocument
from meshd.status.model import ModelState
from meshd.status.reader import read
from meshd.status.translator import status_in
from meshd.vocabulary import LayerRange
from tests.status.commands import URL, node_with
from tests.status.doctor.documents import hive, own, peer
from tests.status.golden_files import golden

PACKAGE = Path(meshd.__file__).parent
SENTENCES = {"reason", "summary", "status", "warning", "refusal", "trouble", "obstacle", "mdns", "beacon"}
SENTENCES |= {"message", "admission", "reasons", "warnings", "error", "failure", "incompatible", "objection"}
DOCUMENTS = {"status", "message", "error"}  # also names of dicts, in which a single word is a key
SEARCHES = {"search", "match", "fullmatch", "findall", "finditer"}
LOOKS = {"startswith", "endswith", "find", "rfind", "index", "count"}
STATES = {state.value for state in ModelState}
# What is read there is no sentence of a node: the number of places, and whose words they are.
FOREIGN = {
    "api/dialects/service.py": (1, "a field's name, to be replaced by the client's"),
    "cli/app.py": (3, "click"),
    "fleet/arguments.py": (1, "argparse"),
    "inference/gpu_trial.py": (2, "a GPU's driver"),
    "inference/worker/decoding/masks.py": (1, "llguidance"),
    "install/bootstrap.py": (1, "OpenSSL"),
    "links/handshake.py": (2, "OpenSSL"),
}
JS_SENTENCE = r"\b(reason|summary|admission|message|error)"
JS_READS = [
    rf"{JS_SENTENCE}\??\.(startsWith|endsWith|includes|match|search)\(",
    rf"\.{JS_SENTENCE} [!=]== [\"'`]",
    rf"{JS_SENTENCE} [!=]== ([A-Z]|[\"'`]\w+ )",  # a single word is a code, such as the reason of a recovery
    rf"\.(test|exec)\([\w.?]*{JS_SENTENCE}\)",
]
READS_IN_JS = re.compile("|".join(JS_READS))


def subject(node):
    """What ``x.reason``, ``x["reason"]``, ``x.reason.text`` and ``str(x.get("reason") or "")`` are about."""
    match node:
        case ast.Attribute(attr="text", value=inner) | ast.BoolOp(values=[inner, *_]) | ast.NamedExpr(value=inner):
            return subject(inner)
        case ast.Call(func=ast.Name(id="str"), args=[inner]):
            return subject(inner)
        case ast.Call(func=ast.Attribute(attr="lower" | "casefold" | "strip" | "replace", value=inner)):
            return subject(inner)
        case ast.Name(id=name) | ast.Attribute(attr=name) | ast.Subscript(slice=ast.Constant(value=name)):
            return name
        case ast.Call(func=ast.Attribute(attr="get"), args=[ast.Constant(value=name), *_]):
            return name
    return None


def texts(node):
    parts = node.elts if isinstance(node, ast.Tuple | ast.Set | ast.List) else [node]
    return {part.value for part in parts if isinstance(part, ast.Constant) and isinstance(part.value, str)}


def constants(tree):
    """The names of a module that stand for a text."""
    found = {}
    for node in tree.body:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)], value=value) | ast.AnnAssign(ast.Name(id=name), value=value):
                found[name] = texts(value)
    return found


@cache
def modules():
    paths = sorted(PACKAGE.rglob("*.py"))
    return {path.relative_to(PACKAGE).as_posix(): path.read_text(encoding="utf-8") for path in paths}


@cache
def exported():
    """The constants that a module may have imported."""
    found = defaultdict(set)
    for source in modules().values():
        for name, words in constants(ast.parse(source)).items():
            found[name] |= words
    return found


def words_of(node, known):
    """The texts that it spells out or names."""
    parts = node.elts if isinstance(node, ast.Tuple | ast.Set | ast.List) else [node]
    names = [subject(part) for part in parts if isinstance(part, ast.Name | ast.Attribute)]
    return texts(node).union(*(known.get(name, ()) for name in names if name and name.isupper()))


def reads_words(node, known):
    """Whether it looks into a sentence, or compares a state with a bare string."""
    match node:
        case ast.Call(func=ast.Attribute(attr=method, value=value)) if method in LOOKS:
            return subject(value) in SENTENCES
        case ast.Call(func=ast.Attribute(attr=method), args=args) if method in SEARCHES:
            return any(subject(each) in SENTENCES for each in args)
        case ast.Compare(left=left, ops=[operator], comparators=[right]):
            words = words_of(left, known) | words_of(right, known)
            is_sentence = any(" " in text or text == "healthy" for text in words)
            about = {subject(left), subject(right)}
            looks_inside = isinstance(operator, ast.In | ast.NotIn) and subject(right) in SENTENCES - DOCUMENTS
            bare = texts(left) | texts(right)
            is_bare_state = "state" in about and bool(bare) and bare <= STATES
            return bool(about & SENTENCES and is_sentence) or (looks_inside and bool(words)) or is_bare_state
    return False


def offences(source):
    tree = ast.parse(source)
    known = exported() | constants(tree)
    return [ast.unparse(node) for node in ast.walk(tree) if reads_words(node, known)]


@pytest.mark.slow
@pytest.mark.parametrize(
    "source",
    [
        '(model.get("reason") or "").endswith("yet")',
        'status.reason.text.startswith("fetching")',
        'str(hive["status"]).startswith("healthy")',
        'hive.status == "no model"',
        '"damaged on this disk" in warning',
        'row["state"] in ("idle", "failed")',
        '"fetching" in model.reason.lower()',
        '"meshd key add" in reasons',
        're.search(r"not .* yet", status.reason)',
        "_PERCENT.match(error.message)",
        "member.admission != BARRED",
        "error.message == translator.ITSELF",
        "error.message.endswith(NO_REPLICA)",
        '_UNKNOWN: Final = "unknown stream kind"\n_UNKNOWN in str(error)',
    ],
)
def test_the_reading_of_a_sentence_is_found(source):
    assert offences(source)


@pytest.mark.slow
def test_no_state_is_read_from_a_sentence_outside_the_translator():
    found = {path: offences(source) for path, source in modules().items() if path != "status/translator.py"}
    allowed = {path: places for path, (places, _) in FOREIGN.items()}
    assert {path: lines for path, lines in found.items() if len(lines) != allowed.get(path, 0)} == {}


def test_the_dashboard_reads_no_sentence():
    pages = [path for path in PACKAGE.rglob("*.js") if path.name != "translator.js"]
    assert [path.name for path in pages if READS_IN_JS.search(path.read_text(encoding="utf-8"))] == []


@pytest.mark.parametrize(
    "source",
    [
        'peer.admission === "on the block list"',
        "error === BROKEN",
        "error.startsWith(TOO_LONG)",
        "/yet$/.test(node.reason)",
    ],
)
def test_the_reading_of_a_sentence_is_found_in_the_dashboard(source):
    assert READS_IN_JS.search(source)


def test_an_older_nodes_blocked_peer_is_known_by_its_words():
    assert read(PeerEntry, peer("n1", None, admitted=False, admission="on the block list")).blocked
    assert not read(PeerEntry, peer("n1", None, admitted=False, admission="off by 12 %")).blocked


def test_a_peers_error_is_translated_when_it_arrives():
    def sent(error):
        return from_err(to_err(1, error))

    assert isinstance(sent(BadFrame("unknown stream kind 'list'")), UnknownStreamKind)
    assert type(sent(BadFrame("a hello without a node id"))) is PeerError
    assert not sent(StageUnavailable([LayerRange(0, 4)])).has_cause
    assert sent(StageUnavailable([LayerRange(0, 4)], why="upgrade n3")).has_cause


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
