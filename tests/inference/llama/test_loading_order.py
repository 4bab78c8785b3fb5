"""A process loads only the libraries in llama.cpp's own folder, whatever the dynamic linker would prefer."""

import os
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from meshd.inference.llama_engine import location
from tests.fakes.gpu import COMPILER

pytestmark = [pytest.mark.slow, pytest.mark.skipif(sys.platform != "linux", reason="reads /proc")]


def mapped_folders(code, own, tmp_path):
    other = shutil.copytree(own, tmp_path / "other", symlinks=True)
    variables = os.environ | {"LLAMA_CPP_LIB_PATH": str(own), "LD_LIBRARY_PATH": str(other)}
    script = f"from meshd.inference.llama_engine import {code}; print(open('/proc/self/maps').read())"
    words = subprocess.check_output([sys.executable, "-c", script], env=variables, text=True).split()
    return {Path(word).parent for word in words if Path(word).name.startswith(("libggml", "libllama"))}


@pytest.mark.gguf
def test_the_bindings_ignore_another_llama_cpp_on_the_library_path(tmp_path):
    pytest.importorskip("llama_cpp", reason="needs the gguf extra (llama-cpp-python)")
    own = location.library_folder().resolve()
    assert mapped_folders("bindings", own, tmp_path) == {own}


@pytest.mark.skipif(not shutil.which(COMPILER), reason="needs a C compiler (cc)")
def test_linked_backends_come_from_the_same_folder(tmp_path):
    (own := tmp_path / "own").mkdir()
    for name in ("ggml-base", "ggml-cpu", "ggml", "llama"):
        file = own / f"lib{name}.so.0"
        flags = f"-Wl,--no-as-needed,--enable-new-dtags,-rpath,$ORIGIN,-soname,{file.name}"
        subprocess.run([COMPILER, "-shared", flags, "-o", file, *own.glob("*.0"), "-xc", os.devnull], check=True)
        shutil.copy(file, file.with_suffix(""))
    assert mapped_folders("devices; devices.library_version()", own, tmp_path) == {own}
