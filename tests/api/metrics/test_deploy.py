"""The examples in `deploy/` name metrics that exist, and Prometheus reads them."""

from __future__ import annotations

import json
import re
import shutil
import socket
import subprocess
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from queue import Queue
from threading import Thread
from typing import Any

import httpx
import pytest
from prometheus_client.parser import text_string_to_metric_families

from tests.api.metrics.scraping import collected, scraped

DEPLOY = Path(__file__).resolve().parents[3] / "deploy"
needs_prometheus = pytest.mark.skipif(
    shutil.which("prometheus") is None, reason="Prometheus is not installed (Debian: prometheus)"
)
needs_haproxy = pytest.mark.skipif(shutil.which("haproxy") is None, reason="HAProxy is not installed (Debian: haproxy)")
needs_promtool = pytest.mark.skipif(
    shutil.which("promtool") is None, reason="promtool is not installed (Debian: prometheus)"
)


def existing() -> set[str]:
    """Every series a node can have."""
    found = set()
    for family in text_string_to_metric_families(scraped(*collected()).decode()):
        kinds = {"counter": ("_total",), "histogram": ("_bucket", "_sum", "_count")}.get(family.type, ("",))
        found |= {f"{family.name}{kind}" for kind in kinds}
    return found


@pytest.mark.parametrize("file", ["grafana-meshd.json", "meshd-alerts.yml"])
def test_every_metric_that_is_drawn_or_alerted_on_exists(file: str) -> None:
    named = set(re.findall(r"\bmeshd_[a-z_]+", (DEPLOY / file).read_text()))
    assert len(named) >= 4
    assert named <= existing()


def test_grafanas_panels_do_not_overlap_and_have_their_own_ids() -> None:
    board = json.loads((DEPLOY / "grafana-meshd.json").read_text())
    cells = [
        (x, y)
        for panel in board["panels"]
        for x in range(panel["gridPos"]["x"], panel["gridPos"]["x"] + panel["gridPos"]["w"])
        for y in range(panel["gridPos"]["y"], panel["gridPos"]["y"] + panel["gridPos"]["h"])
    ]
    assert len(cells) == len(set(cells))
    assert all(x < 24 for x, _ in cells)
    assert len({panel["id"] for panel in board["panels"]}) == len(board["panels"])


@needs_promtool
def test_promtool_takes_the_scrape_example_and_the_alerts(tmp_path: Path) -> None:
    config = (DEPLOY / "prometheus.yml").read_text().replace("/etc/prometheus/meshd.key", str(tmp_path / "meshd.key"))
    (tmp_path / "meshd.key").write_text("key")
    (tmp_path / "prometheus.yml").write_text(config)
    shutil.copy(DEPLOY / "meshd-alerts.yml", tmp_path)
    checked = subprocess.run(
        ["promtool", "check", "config", str(tmp_path / "prometheus.yml")], capture_output=True, text=True, check=False
    )
    assert checked.returncode == 0, checked.stdout + checked.stderr
    assert "6 rules found" in checked.stdout


@needs_promtool
@pytest.mark.parametrize(("ups", "fires"), [([], True), ([0, 0], True), ([0, 1], False)])
def test_an_alert_fires_when_no_node_is_scraped(tmp_path: Path, ups: list[int], fires: bool) -> None:
    series = [{"series": f'up{{job="meshd",node="{n}"}}', "values": f"{up}+0x5"} for n, up in enumerate(ups)]
    query = 'count(ALERTS{alertname="MeshdNoTargets",alertstate="firing"})'
    check = {"expr": query, "eval_time": "4m", "exp_samples": [{"labels": "{}", "value": 1}] * fires}
    tests = [{"interval": "1m", "input_series": series, "promql_expr_test": [check]}]
    (tmp_path / "test.yml").write_text(json.dumps({"rule_files": [str(DEPLOY / "meshd-alerts.yml")], "tests": tests}))
    subprocess.run(["promtool", "test", "rules", tmp_path / "test.yml"], check=True)


class Node(ThreadingHTTPServer):
    """What a scraper and a balancer see of a node that asks for a key. ``asked``: the paths that were answered with 200."""

    def __init__(self, answers: dict[str, Callable[[], str]]) -> None:
        super().__init__(("127.0.0.1", 0), _Answer)
        self.answers = answers
        self.asked: Queue[str] = Queue()

    @property
    def address(self) -> str:
        return f"127.0.0.1:{self.server_port}"

    def __enter__(self) -> Node:
        Thread(target=self.serve_forever, daemon=True).start()
        return self

    def __exit__(self, *_: object) -> None:
        self.shutdown()
        self.server_close()

    def was_asked(self, path: str) -> None:
        """Wait for it."""
        while self.asked.get(timeout=60) != path:
            pass


class _Answer(BaseHTTPRequestHandler):
    server: Node

    def do_GET(self) -> None:
        allowed = self.headers["authorization"] == "Bearer key" or self.path == "/readyz"
        body = self.server.answers[self.path]().encode() if allowed else b""
        self.send_response(200 if allowed else 401)
        self.send_header("Content-Type", "application/json" if self.path == "/mesh/targets" else "text/plain")
        self.send_header("Content-Length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)
        if allowed:
            self.server.asked.put(self.path)

    def log_message(self, *_: object) -> None:
        pass


@contextmanager
def running(words: list[str], **more: Any) -> Iterator[None]:
    with subprocess.Popen(words, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL, **more) as process:
        try:
            yield
        finally:
            process.kill()


@needs_prometheus
def test_prometheus_finds_the_nodes_and_scrapes_them(tmp_path: Path) -> None:
    answers = {"/metrics": lambda: "", "/mesh/targets": lambda: json.dumps([{"targets": [node.address]}])}
    with Node(answers) as node:
        config = (DEPLOY / "prometheus.yml").read_text()
        for theirs, ours in (
            ("/etc/prometheus/meshd.key", str(tmp_path / "meshd.key")),
            ("127.0.0.1:8090", node.address),
            ("scrape_interval: 10s", "scrape_interval: 1s"),
        ):
            assert theirs in config
            config = config.replace(theirs, ours)
        (tmp_path / "meshd.key").write_text("key\n")
        (tmp_path / "prometheus.yml").write_text(config)
        shutil.copy(DEPLOY / "meshd-alerts.yml", tmp_path)
        flags = {"config.file": "prometheus.yml", "storage.tsdb.path": "data", "web.listen-address": "127.0.0.1:0"}
        with running(["prometheus", *(f"--{name}={value}" for name, value in flags.items())], cwd=tmp_path):
            node.was_asked("/mesh/targets")
            node.was_asked("/metrics")


@needs_haproxy
def test_haproxy_waits_for_a_whole_answer(tmp_path: Path) -> None:
    """Its patience and the answer are shortened alike: two minutes are half a second here, the answer takes six."""

    def slow() -> str:
        time.sleep(1.5)
        return "an answer"

    with Node({"/readyz": lambda: "", "/chain": slow}) as node, socket.create_server(("127.0.0.1", 0)) as door:
        config = (DEPLOY / "haproxy.cfg").read_text()
        config = re.sub(r"(?ms)^resolvers .*?(?=^frontend)", "", config).replace(" resolvers docker", "")
        config = re.sub(r"(?m)^    server .*\n", "", config) + f"    server n1 {node.address}\n"
        config, bound = re.subn(r"bind :8080", f"bind fd@{door.fileno()}", config)
        unit = {"s": 1, "m": 60, "h": 3600}
        config, shortened = re.subn(
            r"timeout (client|server) (\d+)([smh])\b",
            lambda found: f"timeout {found[1]} {int(found[2]) * unit[found[3]] * 1000 // 240}ms",
            config,
        )
        assert (bound, shortened) == (1, 2)
        (tmp_path / "haproxy.cfg").write_text(config)
        with running(["haproxy", "-db", "-f", str(tmp_path / "haproxy.cfg")], pass_fds=[door.fileno()]):
            node.was_asked("/readyz")
            asked = httpx.Client(headers={"authorization": "Bearer key"}, trust_env=False, timeout=60)
            with asked:
                answer = asked.get(f"http://127.0.0.1:{door.getsockname()[1]}/chain")
    assert (answer.status_code, answer.text) == (200, "an answer")
