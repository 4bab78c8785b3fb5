"""Who may import whom: the structure, held by a test rather than by good intentions."""

from __future__ import annotations

import ast
import importlib.util
import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.source_tree import PACKAGE, ROOT, modules, nodes

PACKAGES = {
    *("system", "status", "links", "models", "planning", "inference", "chain"),
    *("gossip", "election", "install", "api", "hosting", "node"),
}
PROGRAMS = {"cli", "client", "fleet"}

# What is named from outside this version: by boot files, installers and programs, and by older nodes that try an upgrade.
PROMISED = [
    "meshd.__main__",
    "meshd.autostart.keepalive",
    "meshd.cli:main",
    "meshd.cli.app",
    "meshd.cli.install:make_state_dir",
    "meshd.client:AsyncClient",
    "meshd.client:Client",
    "meshd.config:load",
    "meshd.daemon",
    "meshd.fleet.command:main",
    "meshd.fleet.device.watchdog",
    "meshd.inference.llama_engine.bindings",
    "meshd.install.__main__",
    "meshd.install.services.keepalive",
    "meshd.install.trial",
]

# Modules that neither read a clock, nor open a socket, nor start a thread: time and randomness are arguments.
PURE = [
    f"meshd.{package}{module}"
    for package, names in {
        "": "vocabulary errors directory reconnect background_policy",
        "api.attachments.": "pdf_layout blocks",
        "api.dialects.": "request reply anthropic ollama ollama_context ollama_create ollama_fields ollama_template "
        "responses recent_items",
        "api.parsing.": "truncation",
        "hosting.prompts.": "board history time_left",
        "hosting.reports.": "spare_report",
        "chain.": "context messages steps recovery request transcript guide",
        "chain.replication.": "messages placement catalog",
        "node.room_address.": "choice",
        "chain.drafts.": "guesses head_drafts lookup pass_costs pipeline",
        "chain.embeddings.": "spread",
        "chain.entry.": "request_limit session timing replicas outages attempts contacts handover hop_caches request_clock "
        "rerouter step_window admission_wait",
        "chain.relay.": "hop hops memory_queue",
        "chain.prefix_cache.": "affinity kv_space locations messages prefix_lookup thresholds",
        "chain.routing.": "candidates cost crossings draft_plan splits stats peer_stats policy bandit planner "
        "offline_holders black_holes",
        "chain.vision.": "messages cache",
        "cli.launch.": "agents invocation",
        "client.": "entries answer",
        "election.": "claims demand elector effects room_view task",
        "election.admission.": "book messages qspec",
        "gossip.": "member state membership failure_detector window_detector dissemination refutation core sightings "
        "sites reach reprobe homing",
        "gossip.beacons.": "messages",
        "gossip.invites.": "messages exchange link table",
        "gossip.messages.": "encoding adverts statements health datagrams push_pull",
        "gossip.room_list.": "messages table older_nodes",
        "hosting.lifecycle.": "situation wanted reconcile deletions name_conflicts tokenizers kv_change",
        "hosting.stored.": "store_snapshot",
        "inference.": "schedule breakpoints misses prefix engine",
        "inference.llama_engine.": "stage_plan",
        "inference.llama_engine.tensor_parallel.": "balance",
        "inference.text.": "piece_table text detokenize tool_formats tool_parser grammar scanner reasoning tool_arguments",
        "inference.text.lazy_grammar.": "lark shapes arguments calls compiled",
        "inference.text.notation.": "markup trials think_tags arguments calls learning",
        "inference.text.worker.": "conversation",
        "inference.worker.": "scheduler threads drafting copy_pieces",
        "inference.worker.calls.": "framing",
        "inference.worker.kv.": "block_table replication_store ledger positions prefix_cache quotes replicated_cache sessions "
        "log_tail records spilled_table",
        "links.": "backoff black_holes frame flow_control pacing multiplex interface codec fault",
        "models.": "modelfile dtypes",
        "models.eviction.": "gate",
        "models.quantize.": "mixtures",
        "models.unfinished.": "holes",
        "models.sizes.": "kv_budget offload experts",
        "node.yielding.": "policy",
    }.items()
    for module in names.split()
]
PURE += [
    ".".join(path.relative_to(ROOT).with_suffix("").parts)
    for package in ("status", "planning")
    for path in sorted(PACKAGE.glob(f"{package}/**/*.py"))
]
IO = ["socket", "ssl", "threading", "subprocess", "trio", "asyncio", "time", "random", "torch", "numpy", "httpx", "h11"]
# random.Random as a type of an argument and time's constants are harmless, but a pure module needs neither at run time.
DAEMON_MUST_NOT_LOAD = [
    "torch",
    "transformers",
    "numpy",
    "httpx",
    "anyio",
    "typer",
    "rich",
    "huggingface_hub",
    "gguf",
    "llama_cpp",
    "safetensors",
    "tokenizers",
    "meshd.inference.worker.loop",
    "llguidance",
    "PIL",
    "pypdfium2",
    "prometheus_client",
    "jeepney",
    "async_upnp_client",
    "aiohttp",
    "cryptography.x509",
    "meshd.api.http.tls",
]

# The subfolders and modules of a package that count as parts of their own.
OWN_RULES = {
    "api": "metrics admin",
    "chain": "routing replication prefix_cache embeddings vision",
    "election": "admission",
    "gossip": "room_list invites anti_entropy",
    "install": "upgrade",
    "links": "identity",
    "models": "sharing dtypes sizes",
    "node": "yielding",
    "status": "doctor",
}
# part -> the parts that it may import from, beside the common ones. "" is the version.
COMMON = {"", "vocabulary", "errors", "user_text", "node_names", "fair_queue", "signals", "system", "status"}
COMMON |= {"dtypes", "sizes", "staging", "background", "background_policy", "ticks", "memory_ledger"}
SEAMS = {"directory", "eventlog", "reconnect"}
ALLOWED = {
    "links": {"identity"},
    "identity": set(),
    "gossip": {"links", "identity", "config"} | SEAMS,
    "routing": SEAMS,
    "planning": {"directory"},
    "election": {"links", "planning"} | SEAMS,
    "admission": {"links", "inference"} | SEAMS,
    "models": set(),
    "inference": {"links", "models", "planning"},
    "chain": {"links", "inference", "routing", "planning", "prefix_cache"} | SEAMS,
    "api": {"planning", "links", "chain", "inference", "routing", "models", "doctor", "room_list", "hosting"} | SEAMS,
    "admin": {"api", "hosting", "install", "gossip", "invites", "room_list", "planning", "inference", "models"}
    | {"identity", "config", "config_parsers"}
    | SEAMS,
    "replication": {"links", "inference", "chain"} | SEAMS,
    "prefix_cache": {"links", "inference", "chain", "replication", "routing"} | SEAMS,
    "embeddings": {"links", "inference"} | SEAMS,
    "status": set(),
    "doctor": set(),
    "install": {"inference", "identity", "config"},
    "invites": {"links", "identity", "anti_entropy", "saver"} | SEAMS,
    "room_list": {"links", "models", "anti_entropy", "saver"} | SEAMS,
    "metrics": {"api", "hosting", "chain", "embeddings", "gossip", "inference"},
    "sharing": {"links", "models"} | SEAMS,
    "vision": {"links", "inference", "models"} | SEAMS,
    "system": set(),
    "yielding": SEAMS,
    "autostart": set(),
    "fleet": {"install", "identity", "inference", "models"},
    "upgrade": {"links", "identity", "inference", "install", "config"} | SEAMS,
}
# The shell of a package does its I/O, and may also import these.
SHELLS = {"service", "memory", "expectations", "trial_run"}
FOR_SHELLS = {"links", "identity", "inference", "models", "sharing", "routing"}


def imports(path: Path) -> Iterator[str]:
    for node in nodes(path):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            assert node.level == 0, f"{path}: relative import"
            yield node.module or ""


def targets(path: Path, known: set[str]) -> set[str]:
    """The modules of ``known`` that one imports, for type checking and inside functions too. ``from package import module`` is
    the module, not the package."""
    found = {name for name in imports(path) if name in known}
    for node in nodes(path):
        if isinstance(node, ast.ImportFrom):
            inside = {f"{node.module}.{alias.name}" for alias in node.names} & known
            found |= inside
            if len(inside) == len(node.names):
                found.discard(node.module or "")
    return found


def part(module: str) -> str:
    """The name by which `ALLOWED` knows a module: that of its subfolder if this has rules of its own, or else of its package."""
    _, package, inner, *_ = [*module.split("."), "", ""]
    return inner if inner in OWN_RULES.get(package, "").split() else package


def test_there_are_thirteen_packages_and_three_programs() -> None:
    found = {path.parent.name for path in PACKAGE.glob("*/__init__.py")}
    assert found == PACKAGES | PROGRAMS | {"autostart"}  # only a name, which older boot files have


def test_parts_meet_only_at_the_seams() -> None:
    known = {name for name, _ in modules()}
    wrong = []
    for name, path in modules():
        if part(name) not in ALLOWED:
            continue
        allowed = {part(name)} | ALLOWED[part(name)] | COMMON | (FOR_SHELLS if path.stem in SHELLS else set())
        wrong += [f"{name} imports {target}" for target in targets(path, known) if part(target) not in allowed]
    assert not wrong, "\n".join(wrong)


def test_http_sits_above_hosting_and_has_all_routes() -> None:
    hosting = [path for name, path in modules() if top(name) == "meshd.hosting"]
    assert [path for path in hosting if "meshd.api" in map(top, imports(path))] == []
    with_routes = {
        top(name) for name, path in modules() if ' Route("' in path.read_text(encoding="utf-8").replace("[", " ")
    }
    assert with_routes == {"meshd.api"}


@pytest.mark.parametrize("name", PROMISED)
def test_what_released_nodes_boot_files_and_programs_name_is_there(name: str) -> None:
    module, _, attribute = name.partition(":")
    assert importlib.util.find_spec(module)
    assert not attribute or hasattr(importlib.import_module(module), attribute)


def test_neither_modules_nor_packages_import_each_other_in_a_circle() -> None:
    known = {name for name, _ in modules()}
    graph = {name: targets(path, known) - {name} for name, path in modules()}
    assert not (circle := circle_in(graph)), " imports ".join(circle)
    packages: dict[str, set[str]] = {}
    for name, found in graph.items():
        packages.setdefault(top(name), set()).update(top(target) for target in found if top(target) != top(name))
    del packages["meshd"]  # the version, which everybody may ask for
    assert not (circle := circle_in({name: found - {"meshd"} for name, found in packages.items()})), " imports ".join(
        circle
    )


def top(module: str) -> str:
    """The package of a module, or the module beside the packages."""
    return ".".join(module.split(".")[:2])


def circle_in(graph: dict[str, set[str]]) -> list[str]:
    """A path that ends where it began; [] when nothing can be reached from itself."""
    clear: set[str] = set()  # leads into no circle

    def walk(name: str, path: list[str]) -> list[str]:
        if name in path:
            return [*path[path.index(name) :], name]
        for target in sorted(graph[name] - clear):
            if circle := walk(target, [*path, name]):
                return circle
        clear.add(name)
        return []

    return next((circle for name in sorted(graph) if (circle := walk(name, []))), [])


def test_a_circle_is_found_with_its_way() -> None:
    assert circle_in({"a": {"b", "c"}, "b": set(), "c": {"d"}, "d": {"e"}, "e": {"c"}}) == ["c", "d", "e", "c"]
    assert circle_in({"a": {"b", "c"}, "b": {"c"}, "c": set()}) == []


def test_only_the_worker_sees_torch_and_only_mdns_sees_zeroconf() -> None:
    wrong = []
    for name, path in modules():
        for target in imports(path):
            top = target.split(".")[0]
            if top in ("torch", "transformers") and not name.startswith("meshd.inference.torch_engine."):
                wrong.append(f"{name} imports {target}")
            if top == "zeroconf" and name != "meshd.gossip.mdns":
                wrong.append(f"{name} imports {target}")
            if top in ("typer", "rich", "click") and not name.startswith("meshd.cli."):
                wrong.append(f"{name} imports {target}")
    assert not wrong, "\n".join(wrong)


@pytest.mark.parametrize("name", PURE)
def test_pure_modules_import_with_io_blocked(name: str) -> None:
    """A fresh interpreter, the I/O modules made unimportable, the module imported: it must not notice."""
    path = ROOT / (name.replace(".", "/") + ".py")
    bad = [target for target in imports(path) if target.split(".")[0] in IO and not _typing_only(path, target)]
    assert not bad, f"{name} imports {bad}"


def _typing_only(path: Path, target: str) -> bool:
    """True when the import stands under TYPE_CHECKING, or takes only the Random class that is handed in."""
    for node in nodes(path):
        if isinstance(node, ast.ImportFrom) and node.module == target == "random":
            return [alias.name for alias in node.names] == ["Random"]
        if isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING":
            for inner in ast.walk(node):
                if isinstance(inner, ast.Import) and target in [a.name for a in inner.names]:
                    return True
    if target == "random":  # `import random` for the annotation random.Random only
        text = path.read_text(encoding="utf-8")
        return text.count("random.") == text.count("random.Random")
    return False


def test_only_planning_computes_with_the_kv_reserve() -> None:
    """Others may declare the setting and pass it on. They neither read it, nor add budgets up."""
    wrong = []
    for name, path in modules():
        for node in nodes(path) if top(name) != "meshd.planning" else ():
            match node:
                case ast.Attribute(attr=word) | ast.alias(name=word):
                    is_wrong = word in ("kv_reserve", "weight_budget", "lane_budget", "budgets")
                case ast.BinOp() | ast.AugAssign():
                    is_wrong = any(isinstance(each, ast.Name) and each.id == "kv_reserve" for each in ast.walk(node))
                case _:
                    continue
            if is_wrong:
                wrong.append(f"{name}:{node.lineno}")
    assert wrong == []


def test_planning_imports_only_what_is_pure() -> None:
    known = {name for name, _ in modules()}
    used = {target for name, path in modules() if top(name) == "meshd.planning" for target in targets(path, known)}
    assert used - set(PURE) == set()


def test_no_public_class_name_is_defined_twice() -> None:
    places: dict[str, list[str]] = {}
    for name, path in modules():
        for node in nodes(path):
            if isinstance(node, ast.ClassDef) and not node.name.startswith("_"):
                places.setdefault(node.name, []).append(name)
    assert {name: found for name, found in places.items() if len(found) > 1} == {}


def test_no_child_python_imports_from_the_current_folder() -> None:
    """`module_command` sees to that. The installer and what runs apart from the installation pass -P or -I themselves."""
    wrong = []
    for name, path in modules():
        for node in nodes(path):
            if isinstance(node, ast.List | ast.Tuple):
                words = [each.value if isinstance(each, ast.Constant) else "" for each in node.elts]
                if "-m" in words[1:] and "sys.executable" in ast.unparse(node) and not {"-P", "-I"} & {*words}:
                    wrong.append(f"{name}:{node.lineno}")
    assert wrong == []


def test_the_daemon_stays_small() -> None:
    code = f"import sys, meshd.daemon; print(*[m for m in {DAEMON_MUST_NOT_LOAD!r} if m in sys.modules])"
    shown = subprocess.run([sys.executable, "-c", code], capture_output=True, text=True, check=True, timeout=60)
    assert shown.stdout.split() == []


def test_no_test_imports_from_another() -> None:
    """What several test files use has a module of its own."""
    borrows = re.compile(r"^ *from tests\b.*\btest_", re.MULTILINE)
    assert [path for path in ROOT.glob("tests/**/*.py") if borrows.search(path.read_text(encoding="utf-8"))] == []
