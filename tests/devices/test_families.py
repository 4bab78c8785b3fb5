"""An emulated Raspberry Pi continues a long conversation of every chat family with the logits of this machine.

The Pi starts from the replicated KV cache, because an emulator would take hours to prefill all the prompts.
"""

import zipfile

import pytest

from meshd.inference.llama_engine import location
from meshd.inference.llama_engine.kernels.choice import choose_kernels
from tests.devices.machines.pi import Pi
from tests.devices.supplies.cache import cached, llama_source, run
from tests.devices.supplies.package_index import ROOT
from tests.inference.llama.kernels import long_chats
from tests.inference.llama.kernels.long_chats import LONG_PROMPT, Chat, continuation, export, loaded
from tests.models.chat_families import CHAT_FAMILIES, write_family
from tests.models.tiny_gguf import stored


@cached
def _packages(folder, wheels, archive, bindings):
    """Unpack what a Pi installs. The folder also keeps the bytecode, which an emulated Python is slow to compile."""
    for path in wheels:
        with zipfile.ZipFile(path) as wheel:
            wheel.extractall(folder)
    (folder / bindings.name).symlink_to(bindings)
    run("tar", "--strip-components=1", "-xzf", archive, "-C", folder)


@pytest.fixture(scope="module")
def variables(tmp_path_factory):
    """Return the environment in which a Pi's Python finds this checkout, its dependencies and llama.cpp."""
    pi = Pi(5)
    wheels = sorted(path for path in pi.wheels if path.suffix == ".whl")
    folder = _packages(wheels, pi.archive, llama_source().parents[1] / "llama_cpp")
    site = tmp_path_factory.mktemp("pi") / "site-packages"
    (site / location.FOLDER).mkdir(parents=True)
    (site / location.FOLDER / location.UNPACKED).symlink_to(folder)
    return {
        "PYTHONPATH": f"{ROOT}:{folder}:{site}",
        "PYTHONPYCACHEPREFIX": folder / "bytecode",
    }


@pytest.fixture(scope="module", params=CHAT_FAMILIES)
def conversation(request, tmp_path_factory):
    """Return a model's folder, a file with the KV cache of a long prompt, and this machine's continuation."""
    place = tmp_path_factory.mktemp("family")
    folder = stored(write_family(request.param, place), place / "m")
    with loaded(folder, choose_kernels("auto", gpu="").kernels) as stage:
        chat = Chat(stage, LONG_PROMPT)
        chat.prefill(LONG_PROMPT - 34)
        (place / "cache").write_bytes(export(chat))
        return folder, place / "cache", continuation(chat)


@pytest.mark.parametrize(("model", "kernels"), [(4, "neon"), (5, "neon-dot")], ids=["pi4", "pi5"])
def test_a_pi_continues_with_the_same_bits(variables, conversation, model, kernels):
    folder, cache, expected = conversation
    printed = run(*Pi(model).bare_python, "-m", long_chats.__name__, folder, cache, env=variables)
    assert printed.splitlines()[-1] == f"{kernels} {expected}"
