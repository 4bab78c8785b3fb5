"""Builds of llama.cpp other than the pin: the pinned source with patches that imitate later releases, and two real ones."""

import re
import shutil
from typing import NamedTuple

from tests.devices.supplies import conda
from tests.devices.supplies.cache import cached, llama_source, run
from tests.devices.supplies.libraries import OPTIONS, PRECOMPILE, compile_into


class Patch(NamedTuple):
    """A regular expression, and what replaces each of its matches in a source file."""

    file: str
    pattern: str
    replacement: str


NEW_NAMES = {"smollm3": "novel", "deepseek4": "novel-sparse"}
MINOR_RELEASE = (
    Patch("CMakeLists.txt", r"(set\(LLAMA_VERSION_MINOR) \d+", r"\1 1"),
    Patch("ggml/include/ggml.h", r" GGML_OP_SQR,", r" GGML_OP_NOVEL,\g<0>"),
    Patch("ggml/src/ggml.c", r' "(SQR|x\^2)",', r' "NOVEL",\g<0>'),
    Patch("ggml/src/ggml.c", r"GGML_OP_COUNT == ", r"\g<0>1 + "),
    Patch("src/llama-model.h", r"\nstruct llama_model \{", r"\g<0> std::vector<int> novel = {1, 2, 3};"),
)
# Each of these is applied on top of `MINOR_RELEASE`.
CHANGES = {
    "minor": (),
    # Recurrent states that are already in their cells are read there, so such a graph neither gathers nor moves any.
    "in-place": (
        Patch("src/llama-graph.cpp", r"res &= \S*rs_z == .*;", "res = false;"),
        Patch(
            "src/llama-graph.cpp",
            r"ggml_tensor \* state_copy = get_state_rows",
            r"""const int head = kv_state->get_head();
            bool stay = !get_state_rows && kv_state->get_n_rs() == n_seqs;
            for (int i = 0; stay && i < n_seqs; i++) {
                stay = kv_state->get_rs_z() != head + i && kv_state->s_copy(i) == head + i;
            }
            if (stay) {
                ggml_build_forward_expand(gf, inp->s_copy_main);
                return ggml_view_2d(ctx0, s, state_size, n_seqs, s->nb[1], head * s->nb[1]);
            }
            \g<0>""",
        ),
    ),
    # Gemma 3's attention takes its queries from a new operand, and has zeros in the usual one.
    "operand": (
        Patch(
            "src/llama-graph.cpp",
            r"ggml_flash_attn_ext_add_sinks\(cur, sinks\);",
            r"""\g<0> if (model.arch == LLM_ARCH_GEMMA3) {
                cur->src[0] = ggml_scale(ctx0, ggml_cont(ctx0, q), 0.0f);
                cur->src[6] = q;
            }""",
        ),
        Patch("ggml/src/ggml-cpu/ops.cpp", r"(\* q += dst->src)\[0\]", r"\1[dst->src[6] ? 6 : 0]"),
    ),
    "architecture": tuple(Patch("src/llama-arch.cpp", f'"{old}"', f'"{new}"') for old, new in NEW_NAMES.items()),
    # The layers are saved in reverse order. All sizes stay the same, so the pin would load such a state without an error.
    "state": (
        Patch(
            "src/llama-kv-cache.cpp",
            r"llama_kv_cache::state_(write|read)_data\(.*\{",
            r"\g<0> const decltype(this->layers) layers(this->layers.rbegin(), this->layers.rend());",
        ),
    ),
    # Only a parameter of one operator differs, by too little to fail a qspec.
    "graph": (Patch("src/models/llama.cpp", r"1\.0f/sqrtf", "1.0001f/sqrtf"),),
    "crash": (
        Patch("src/llama.cpp", r"\Z", "__attribute__((constructor)) static void crash() { *(volatile int *) 0 = 0; }"),
    ),
    "major": (
        Patch("CMakeLists.txt", r"(set\(LLAMA_VERSION_MAJOR) \d+", r"\1 2"),
        Patch("CMakeLists.txt", r"(set\(LLAMA_VERSION_MINOR) \d+", r"\1 0"),
    ),
    # The struct keeps its size, and its later fields move.
    "tensor": (
        Patch("ggml/include/ggml.h", r"char padding\[8\];", ""),
        Patch("ggml/include/ggml.h", r"struct ggml_tensor \* view_src;", r"char padding[8]; \g<0>"),
    ),
}


def _apply(source, patches):
    for file, pattern, replacement in patches:
        text, count = re.subn(pattern, replacement, (source / file).read_text())
        assert count, f"{file} no longer contains {pattern}"
        (source / file).write_text(text)


@cached
def _patched(folder, pinned, common, changes, options):
    """All variants share one build tree, so each compiles only the files that its patches affect."""
    source = shutil.copytree(pinned, folder / "source")
    build = folder / "build"
    build.mkdir()
    _apply(source, common)
    for name, patches in changes.items():
        originals = {source / patch.file: (source / patch.file).read_text() for patch in patches}
        _apply(source, patches)
        compile_into(build, source, None, options, PRECOMPILE, ("-O0 -DNDEBUG", ["llama"]))
        (build / "bin").rename(folder / name)
        for file, text in originals.items():
            file.write_text(text)
    shutil.rmtree(source)
    shutil.rmtree(build)


def patched(name):
    """Return the folder with the libraries of one of `CHANGES`. They are not optimised, and lack libmtmd."""
    options = (*OPTIONS, "-DGGML_CPU_ALL_VARIANTS=OFF")
    return _patched(llama_source(), MINOR_RELEASE, CHANGES, options) / name


@cached
def _conda_llama(folder, package):
    conda.create(folder / "prefix", "linux-64", package)


def from_conda():
    """Return the prefix of conda-forge's llama.cpp b9222."""
    return _conda_llama("llama.cpp=9222=cpu*") / "prefix"


@cached
def _npm_llama(folder, package):
    run("npm", "pack", "--ignore-scripts", package, cwd=folder)
    run("tar", "--no-same-owner", "-xzf", next(folder.glob("*.tgz")), cwd=folder)


def from_npm():
    """Return the folder of node-llama-cpp's build of llama.cpp 0.9.0."""
    return _npm_llama("@node-llama-cpp/linux-x64@3.22.3") / "package" / "bins" / "linux-x64"
