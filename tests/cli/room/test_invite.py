"""What ``meshd invite`` prints."""

from meshd.cli.room import invite
from meshd.gossip.invites.link import install_line

LINK = f"http://192.168.1.10:8090/join#{'a' * 40}"
MADE = {
    "ask_only": False,
    "line": install_line("http://192.168.1.10:8090/meshd-0.1.0-py3-none-any.whl", "0" * 64, "gguf", LINK, "0" * 64),
    "link": LINK,
    "short_link": "192.168.1.10/mrsw-m23h-nfvg-w3dn-nzq4",
    "qr": ["10" * 16] * 32,
    "allows": "It admits one device.",
    "expires_s": 3600,
}


def test_it_fits_one_screen_and_begins_with_the_short_line(capsys):
    invite._show(MADE, in_full=False)
    lines = capsys.readouterr().out.splitlines()
    assert lines[0].endswith(f"meshd join {MADE['short_link']}")
    assert [line for line in lines if line.startswith("python3 ")] == [MADE["line"]]
    assert sum(len(line) // 80 + 1 for line in lines) <= 24


def test_the_rest_comes_on_request(capsys):
    invite._show(MADE, in_full=True)
    said = capsys.readouterr().out
    assert all(part in said for part in ("█", "\nsh -c ", "winget"))
