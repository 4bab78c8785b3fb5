"""Text beyond ASCII: the spaces, dashes and quotes that editors put into lists and settings, and the names of devices."""

import re
import socket
from types import SimpleNamespace

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd import node_names, user_text
from meshd.config import load
from meshd.directory import Directory
from meshd.errors import UsageError
from meshd.fleet import arguments, report
from meshd.fleet.actions import rotate
from meshd.fleet.hosts import Device
from meshd.fleet.ledger import Ledger, LedgerEntry
from meshd.fleet.lists.files import read_file
from meshd.fleet.outcome import Outcome
from meshd.node.listen import guards_of
from meshd.system.terminal import clipped
from meshd.vocabulary import is_node_name

EDITS = {
    "no-break spaces": (" ", "\u00a0"),
    "thin spaces": (" ", "\u2009"),
    "wide spaces": (" ", "\u3000"),
    "en dashes": ("--?", "\u2013"),
    "em dashes": ("--", "\u2014"),
    "no-break hyphens": ("-", "\u2011"),
    "minus signs": ("-", "\u2212"),
    "English quotes": ('"(.*?)"', "\u201c\\1\u201d"),
    "German quotes": ('"(.*?)"', "\u201e\\1\u201c"),
    "single quotes": ('"(.*?)"', "\u2018\\1\u2019"),
    "a byte-order mark on each line": ("(?m)^", "\ufeff"),
    "marks of direction": ("(?m)^(.+)$", "\u202a\\1\u200e\u202c"),
    "soft hyphens": ("pi", "p\u00adi"),
    "line separators": ("\n", "\u2028"),
    "wide digits": ("2", "\uff12"),
    "wide colons": (":", "\uff1a"),
}
FLAGS = "--threads 4 --no-mdns"
LISTS = {
    "plain": 'pi@pi-1:2222 # left\n"pi-2"\n',
    "CSV": f'host, layers, capacity-mb, flags\n"pi@pi-1:2222", 0-12, 2 GB,"{FLAGS} --join a,b"\n',
    "no header": f'pi-1.lan;pi;2222;0-12;{FLAGS} --name "shelf"\n',
    "INI": f'[my-pis]\npi-[1:2] layers=0-12 meshd_flags="{FLAGS}"\n[my-pis:vars]\nansible_user = "pi"\n',
    "TOML": f' [[device]]\nhost = "pi-1:2222"\njump = "pi-0"\ncapacity-mb = "2 GB"\nflags = "{FLAGS}"\n',
    "TOML array": 'devices = [\n "pi-1",\n {host = "pi-2", flags = ["--no-mdns", "--threads=4"]},\n]\n',
}
SETTINGS = """name = "pi-2" # left
capacity-mb = 2 GB
layers = "0-12"
keep-alive = -1
model = "smollm2-135m"
join = [
 "pi-1:8092", "pi-3",
]
"""
NAMES = {
    "Küche": "Kuche",
    "Ku\u0308che": "Kuche",
    "Jürgens MacBook": "Jurgens-MacBook",
    "Søren\u2019s Großer.local": "Sorens-Grosser.local",
    "客厅": "客厅".encode("idna").decode(),
    "Кухня": "кухня".encode("idna").decode(),
    "-pi_4.lan": "-pi_4.lan",
}


@pytest.fixture
def settings(tmp_path):
    def read(text, *flags):
        (tmp_path / "meshd.toml").write_text(text, encoding="utf-8")
        return load(["--state-dir", str(tmp_path), *flags], {})

    return read


@pytest.mark.parametrize("edit", EDITS)
@pytest.mark.parametrize("form", LISTS)
def test_a_list_means_the_same(form, edit, tmp_path):
    (tmp_path / "clean").write_text(LISTS[form], encoding="utf-8")
    (tmp_path / "edited").write_text(re.sub(*EDITS[edit], LISTS[form]), encoding="utf-8")
    assert read_file(tmp_path / "edited") == read_file(tmp_path / "clean")


@pytest.mark.parametrize("edit", EDITS)
def test_settings_and_flags_mean_the_same(edit, settings):
    flags = ["--gpu-mb", "2 GB", "--no-mdns", "--advertise=pi-2:9002"]
    edited = [re.sub(*EDITS[edit], text) for text in (SETTINGS, *flags)]
    assert settings(*edited) == settings(SETTINGS, *flags)


def test_a_pasted_flag_of_mass_equip_is_no_host():
    options = arguments.parse(["pi@one", "\u2014dry\u2011run", "--flags", "\u2013offline"])
    assert (options.dry_run, options.words, user_text.split_words(options.flags)) == (True, ["pi@one"], ["--offline"])


@pytest.mark.parametrize("quotes", ['"{}"', "\u201c{}\u201d", "{}"])
def test_a_path_keeps_its_characters(quotes, settings):
    path = "/Jürgen\u2019s \u2013 模型\u3000\uff12\U0001f999"
    found = settings(f"models_dir = {quotes.format(path)}\nllama_mirror = {quotes.format(path)}")
    assert found.models_dir.as_posix() == found.llama_mirror == path
    assert user_text.split_words(f'--models-dir "{path}"') == ["--models-dir", path]


@pytest.mark.parametrize(("called", "name"), NAMES.items())
def test_a_device_gets_a_name_in_ascii_and_is_found_by_its_own(called, name, settings, monkeypatch, tmp_path):
    assert settings(f"name = {called}").name == settings("", f"--name={called}").name == name
    monkeypatch.setattr(socket, "gethostname", lambda: called)
    assert settings("").name == name
    member = SimpleNamespace(node_id="1", advert=SimpleNamespace(name=name))
    assert Directory("1", members={"1": member}).find(called) is member
    ledger = Ledger(tmp_path)
    ledger.put(LedgerEntry(Device("one"), "1", name))
    assert ledger.find(Device(called)) == rotate.barred_id(ledger, called)[1] == Device("one")


@given(st.text(st.characters(), max_size=20))
def test_any_host_name_gives_a_name_that_adverts_take(called):
    name = node_names.spelled(called)
    assert is_node_name(name[:64]) or not name
    assert node_names.spelled(name) == name


@pytest.mark.parametrize("called", ["", "\u200b", "ü" * 65])
def test_an_empty_or_endless_name_is_refused(called, settings):
    with pytest.raises(UsageError, match="1 to 64 characters"):
        settings("", "--name", called)


def test_a_node_answers_to_its_host_name_as_browsers_send_it(settings, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "Küche")
    config = settings('host_names = "büro.example"\nadvertise = "küche.lan"')
    assert {"xn--kche-0ra.local", "xn--bro-hoa.example"} <= guards_of(config, None).names
    assert config.advertise.host == "xn--kche-0ra.lan"


def test_a_host_name_that_is_not_utf8_can_be_sent(settings, monkeypatch):
    monkeypatch.setattr(socket, "gethostname", lambda: "K\udcfcche")
    assert guards_of(settings(""), None).access.device.encode().endswith(b"@K?che")


def test_a_wide_character_takes_two_columns():
    wide, narrow = (report.table([Outcome(Device(host), service="n")]) for host in ("客厅", "hall"))
    assert wide.replace("客厅", "hall") == narrow
    assert clipped("客厅u\u0308客", 6) == "客厅u\u0308"
