"""Client libraries against a daemon: runs the blocks under "Clients" in docs/apps.md.

    python3 -m venv /tmp/apps
    /tmp/apps/bin/pip install openai anthropic ollama litellm langchain langchain-openai 'pydantic-ai-slim[openai]' \\
        instructor llm 'lm-eval[api]' transformers
    npm install --prefix /tmp/apps ai @ai-sdk/openai-compatible zod
    APPS_ENV=/tmp/apps python -m benchmarks apps

The model is SmolLM2-360M Q8_0. APPS_ONLY is a pattern for the headings. Clients get an empty home folder, and none of the
caller's variables except PATH.
"""

from __future__ import annotations

import json
import os
import re
import subprocess
import tempfile
from pathlib import Path

from benchmarks import Recorder
from benchmarks.rigs.gguf_file import FOLDER, pulled, quantised, smollm2
from meshd.cli.local_room import LocalRoom

PAGE = Path(__file__).parents[2] / "docs" / "apps.md"
BLOCK = re.compile(r"^```(\w+)[^\n]*\n(.*?)^```", re.DOTALL | re.MULTILINE)
PROGRAMS = {"python": ["python", "-c"], "sh": ["bash", "-euc"], "js": ["node", "--input-type=module", "-e"]}
# A block raises if an answer has the wrong shape. These must also show something in their output.
EXPECTED = {"LangChain": "called with [Pp]aris", "llm": '"name"', "lm-eval": r"\|acc *\|[^|]*\| *1\|"}
OFFLINE = {
    "DO_NOT_TRACK": "1",
    "HF_HUB_OFFLINE": "1",
    "LITELLM_LOCAL_MODEL_COST_MAP": "True",
}
CAPITALS = {"France": "Paris", "Italy": "Rome", "Japan": "Tokyo", "Egypt": "Cairo"}
TASK = {
    "task": "capitals",
    "dataset_path": "json",
    "dataset_kwargs": {"data_files": {"test": "capitals.json"}},
    "test_split": "test",
    "output_type": "multiple_choice",
    "doc_to_text": "The capital of {{country}} is",
    "doc_to_choice": list(CAPITALS.values()),
    "doc_to_target": "label",
    "metric_list": [{"metric": "acc"}],
}


def run() -> None:
    if "APPS_ENV" not in os.environ:
        print("skipped: APPS_ENV is not set; benchmarks/accuracy/apps.py has the commands that install the clients")
        return
    installed, recorder, failed = Path(os.environ["APPS_ENV"]).absolute(), Recorder("apps"), []
    start, *sections = PAGE.read_text(encoding="utf-8").split("\n## Clients\n")[1].split("\n## ")[0].split("\n### ")
    common = dict(BLOCK.findall(start))
    checkpoint = smollm2("360M")
    model = pulled(quantised(checkpoint, FOLDER, "Q8_0"))
    spec = model.spec
    store = model.path.parent
    with LocalRoom(spec.name, store=store, common=["--threads", "1"]) as room, tempfile.TemporaryDirectory() as home:
        url = room.add("n1", "--layers", str(spec.whole)).url
        room.wait(nodes=1, timeout_s=300)
        _furnish(Path(home), installed)
        environment = {
            **dict(re.findall(r"(\w+)=(\S+)", common["sh"].replace("http://127.0.0.1:8090", url))),
            **OFFLINE,
            "HOME": home,
            "PATH": f"{installed}/bin:{os.environ['PATH']}",
            "MODEL": spec.name,
            "TOKENIZER": str(checkpoint),
        }
        for section in sections:
            client = section.partition("\n")[0]
            if re.search(os.environ.get("APPS_ONLY", ""), client):
                ((language, text),) = BLOCK.findall(section)
                program = [*PROGRAMS[language], common["python"] + text if language == "python" else text]
                done = subprocess.run(
                    program,
                    env=environment,
                    cwd=home,
                    input="",
                    capture_output=True,
                    text=True,
                    timeout=600,
                    check=False,
                )
                works = done.returncode == 0 and bool(re.search(EXPECTED.get(client.split()[0], r"\S"), done.stdout))
                recorder.row(client=client, model=spec.name, works=works, output=(done.stdout or done.stderr)[-300:])
                failed += [] if works else [f"{client}: {done.stderr[-1500:]}"]
    assert not failed, "\n".join(failed)


def _furnish(home: Path, installed: Path) -> None:
    (home / "node_modules").symlink_to(installed / "node_modules")
    (home / "capitals.yaml").write_text(json.dumps(TASK))
    (home / "capitals.json").write_text(
        json.dumps([{"country": name, "label": at} for at, name in enumerate(CAPITALS)])
    )
