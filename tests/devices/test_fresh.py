"""From a Debian without a suitable Python to a first answer, without root: by the README's lines, and by an invite's."""

import re
import shutil

import pytest

from tests.checkout import copy_checkout
from tests.devices import checks
from tests.devices.machines.fresh import Fresh, debian_11, debian_13
from tests.devices.room import room_of
from tests.devices.supplies import libraries
from tests.environment import ROOT

QUESTION = "'What is the capital of France?' --temperature 0 --max-tokens 16"
OTHER_SHELL = {"bash": "zsh", "zsh": "bash"}


@pytest.fixture(scope="module")
def room(tmp_path_factory):
    readers = [Fresh("readme-old", debian_13("3.9")), Fresh("readme-none", debian_13())]
    for device in readers:
        device.archive = libraries.own_archive()
    invited = [
        Fresh("old", debian_13("3.9")),
        Fresh("none", debian_13()),
        Fresh("like-ubuntu-22", debian_13("3.10")),
        Fresh("debian-11", debian_11()),
    ]
    with room_of([*readers, *invited], tmp_path_factory.mktemp("room")) as room:
        yield room


@pytest.fixture
def device(request, room):
    (found,) = (each for each in room.devices if each.name == request.param)
    yield found
    found.power_off()


def installs(device, shell, line):
    """The line prints a command while no Python can be fetched, and installs once one can. Return what it says then."""
    status, said = device.paste(OTHER_SHELL[shell], line)
    assert status == 1, said
    assert ": sudo apt-get update && sudo apt-get install -y " in said
    device.publish_python()
    status, said = device.paste(shell, line)
    assert status == 0, said
    assert "fetching Python 3.15 with uv" in said
    device.paste(shell, re.search("not on your PATH yet; run this once: (.*)", said)[1])
    return said


def invites_line(room, beginning):
    return next(line for line in room.inviter.meshd("invite", "--all").splitlines() if line.startswith(beginning))


@pytest.mark.parametrize(("device", "shell"), [("readme-old", "bash"), ("readme-none", "zsh")], indirect=["device"])
def test_the_readme_leads_to_an_answer(room, device, shell):
    install, run = re.search(r"```sh.*\n(.*)\n(.*)", (ROOT / "README.md").read_text()).groups()
    device.power_off()
    device.settings = {"llama_archive": device.settings["llama_archive"]}
    device.configure()
    copy_checkout(device.disk / device.home / "checkout")
    shutil.copytree(room.inviter.state / "models", device.state / "models")  # the hub is out of reach
    device.power_on()
    installs(device, shell, f"cd checkout && {install}")
    assert "Paris" in device.paste(shell, f"{run} {QUESTION}")[1]


@pytest.mark.parametrize(
    ("device", "shell", "beginning"),
    [("old", "zsh", "python3 "), ("none", "bash", "sh "), ("like-ubuntu-22", "bash", "python3 ")],
    indirect=["device"],
)
def test_one_paste_of_an_invite_leads_to_an_answer(room, device, shell, beginning):
    installs(device, shell, invites_line(room, beginning))
    checks.answers(room, device)


@pytest.mark.parametrize("device", ["debian-11"], indirect=True)
def test_debian_11_joins_and_says_what_it_needs_for_layers(room, device):
    room.inviter.configure(layers="0..30")
    room.inviter.meshd("restart")
    said = installs(device, "bash", invites_line(room, "python3 "))
    assert "it needs glibc 2.34" in said
    assert "sudo apt install g++" in said
    room.proven(room.inviter, at=device)
    assert "Paris" in device.paste("bash", f"meshd ask {QUESTION}")[1]
