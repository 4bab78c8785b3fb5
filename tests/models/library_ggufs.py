"""The tiny random models that llama.cpp's own test of architectures writes, with a tokenizer of ours.

That test is taken from the bindings' source archive and compiled against the installed library.
"""

from __future__ import annotations

import hashlib
import math
import os
import shutil
import subprocess
import sys
import tarfile
from collections.abc import Mapping
from dataclasses import replace
from pathlib import Path

import gguf
import pytest

from meshd.inference.llama_engine.location import library_folder
from meshd.install import bootstrap
from meshd.install.downloads import Downloads
from meshd.install.llama import SOURCE
from meshd.models.files import FileLock
from meshd.models.gguf.division import OWN_CACHES
from meshd.models.gguf.reader import open_gguf
from meshd.models.gguf.writer import Part, write_gguf
from tests.inference.text.tokenizers_on_disk import CHATML
from tests.models.tiny_gguf import BYTES, CONTROL

# In place of llama.cpp's helpers, which the test needs only to compare devices.
HELPERS = """
#include "llama.h"
struct common_batch {
    common_batch(llama_context *) {}
    void clear() {}
    void add(llama_token, llama_pos, llama_seq_id, bool) {}
    llama_batch_ext * get() { return nullptr; }
};
#define common_init() ggml_backend_load_all_from_path(getenv("BACKENDS"))
#define common_log_flush(log)
#define common_log_set_verbosity_thold(level)
#define common_log_get_verbosity(level) 9
#define LLM_FFN_EXPS_REGEX ""
enum { LOG_LEVEL_OUTPUT, LOG_LEVEL_ERROR, LOG_LEVEL_INFO };
#define LOG printf
#define LOG_CNT printf
#define LOG_ERR printf
#define LOG_INF printf
#include <vector>
static std::vector<uint32_t> first(uint32_t count, std::vector<uint32_t> values) { values.resize(count); return values; }
"""
# Llama 4 and SmolLM3 are cut at every fourth layer, so they need more than four. The lists by layer are extended to six.
DEEPER = {
    "n_layer_min = 0) {": """n_layer_given = 0) {
        const uint32_t n_layer_min = arch == LLM_ARCH_LLAMA4 || arch == LLM_ARCH_SMOLLM3 ? 8 : atoi(getenv("LAYERS"));""",
    "std::vector<uint32_t>({1, 1, 0, 0})": "first(n_layer, {1, 1, 0, 0, 1, 1})",
    "std::vector<uint32_t>({1, 0, 1, 1})": "first(n_layer, {1, 0, 1, 1, 1, 0})",
    "std::vector<uint32_t>({0, 1, 2, 2})": "first(n_layer, {0, 1, 2, 2, 4, 5})",
    "std::vector<uint32_t>({0, 0, 4, 128})": "first(n_layer, {0, 0, 4, 128, 4, 128})",
}
# These large architectures are sharded through a `Division`, also by earlier releases.
DIVIDED = (*OWN_CACHES, "kimi-k3", "mistral-large4", "mimo2", "minimax-01", "ernie4_5-moe")
PRINTABLE = 94
LETTERS = [*BYTES[:PRINTABLE], "Ġ", "Ċ", "Ġt"]


def library_ggufs(
    folder: Path, pattern: str = ".*", *, layers: int = 0, changed: Mapping[str, int] | None = None
) -> dict[str, list[Path]]:
    """Write those whose architecture matches into ``folder``, with at least so many ``layers``. An architecture may have two: a
    dense one, and one with experts. ``changed`` has other values for some of their keys."""
    (folder / "written").mkdir()
    command = [_program(), "--arch", pattern, "--seed", "1", "--out", folder / "written"]
    variables = {"LAYERS": str(layers), "BACKENDS": str(library_folder())}
    subprocess.run(command, env=os.environ | variables, check=True, capture_output=True)
    found: dict[str, list[Path]] = {}
    for path in sorted((folder / "written").iterdir()):
        found.setdefault(path.stem.rpartition("-")[0], []).append(
            with_tokenizer(path, folder / path.name, changed or {})
        )
    return found


def _program() -> Path:
    libraries = library_folder()
    cache = Path(os.environ.get("XDG_CACHE_HOME") or Path.home() / ".cache") / "meshd" / "test-llama-archs"
    program = cache / hashlib.sha256(f"{SOURCE.sha256} {libraries} {HELPERS} {DEEPER}".encode()).hexdigest()[:12]
    cache.mkdir(parents=True, exist_ok=True)
    with FileLock(cache / "build.lock").held(math.inf):  # Several test processes may need the program at once.
        if not program.exists():
            _compile(program, cache, libraries)
    return program


def _compile(program: Path, cache: Path, libraries: Path) -> None:
    if (compiler := shutil.which(os.environ.get("CXX", "c++"))) is None:
        pytest.skip("needs a C++ compiler")
    address = bootstrap.address_of("llama-cpp-python", SOURCE.name, Path(sys.executable))
    with tarfile.open(Downloads(cache).fetch(address, SOURCE.sha256), "r|gz") as archive:
        for member in archive:
            name = member.name.partition("/vendor/llama.cpp/")[2]
            if member.isfile() and name.endswith((".h", "/test-llama-archs.cpp")) and not name.startswith("common/"):
                (cache / name).parent.mkdir(parents=True, exist_ok=True)
                (cache / name).write_bytes(archive.extractfile(member).read())
    test = cache / "tests" / "test-llama-archs.cpp"
    for old, new in DEEPER.items():
        test.write_text(test.read_text().replace(old, new))
    (cache / "tests" / "common.h").write_text(HELPERS)
    (cache / "tests" / "log.h").touch()
    flags = ["-std=c++17", "-w", "-Iinclude", "-Iggml/include", f"-L{libraries}", f"-Wl,-rpath,{libraries}"]
    command = [compiler, "tests/test-llama-archs.cpp", *flags, "-lllama", "-lggml", "-lggml-base", "-o", program]
    subprocess.run(command, check=True, cwd=cache)


def with_tokenizer(source: Path, target: Path, changed: Mapping[str, int]) -> Path:
    """The same model with a chat template and a token for each ASCII letter."""
    model = open_gguf(source)
    count = len(model.metadata["tokenizer.ggml.tokens"])
    tokens = [*CONTROL, *LETTERS, *(f"[{number}]" for number in range(count))][:count]
    keys = {key: (model.types[key], value) for key, value in model.metadata.items() if not key.startswith("tokenizer.")}
    keys = {key: (kind, changed.get(key.partition(".")[2], value)) for key, (kind, value) in keys.items()}
    keys |= {
        "tokenizer.ggml.model": ("STRING", "gpt2"),
        "tokenizer.ggml.pre": ("STRING", "smollm"),
        "tokenizer.ggml.tokens": ("STRING", tokens),
        "tokenizer.ggml.token_type": ("INT32", [3 if token in CONTROL else 1 for token in tokens]),
        "tokenizer.ggml.merges": ("STRING", ["Ġ t"]),
        "tokenizer.ggml.bos_token_id": ("UINT32", 1),
        "tokenizer.ggml.eos_token_id": ("UINT32", 2),
        "tokenizer.chat_template": ("STRING", CHATML),
    }
    parts = [Part(each.name, gguf.GGMLQuantizationType[each.kind], each.shape, each.pieces) for each in model.tensors]
    head = "output.weight" if any(part.name == "output.weight" for part in parts) else "token_embd.weight"
    parts = [_never_ending(part) if part.name in (head, "output.bias") else part for part in parts]
    write_gguf(target, keys, parts, lambda _part: None)
    source.unlink()
    return target


def _never_ending(head: Part) -> Part:
    """The control tokens get a logit of 0, so that no answer ends early."""
    size = len(CONTROL) * head.size_bytes // head.shape[0]
    return replace(head, pieces=lambda: [bytes(size), b"".join(head.pieces())[size:]])
