"""One fleet, saved in many ways: the same devices, or a message that names the line and the cause."""

import contextlib

import pytest
from hypothesis import given
from hypothesis import strategies as st

from meshd.errors import UsageError
from meshd.fleet.hosts import Device, DeviceOptions
from meshd.fleet.lists.files import devices_in, read_file
from meshd.user_text import Unreadable

FLEET = [Device("10.0.0.1", "pi"), Device("10.0.0.2", "pi", 2222)]
LISTS = {
    "plain": "pi@10.0.0.1\npi@10.0.0.2:2222 # left, by the window",
    "one line": "pi@10.0.0.1, pi@10.0.0.2:2222\n",
    "quoted": '"pi@10.0.0.1"\n"ssh://pi@10.0.0.2:2222/"\n',
    "named twice": "pi@10.0.0.1\npi@10.0.0.2:2222\npi@10.0.0.1:22\n",
    "header": "host,user,port\n10.0.0.1,pi,\n10.0.0.2,pi,2222\n",
    "no header": "10.0.0.1,pi\n10.0.0.2,pi,2222\n",
    "no header, user first": "pi;10.0.0.1;\npi;10.0.0.2;2222\n",
    "Excel": "sep=;\nHost;User;Port;\n10.0.0.1;pi;;\n10.0.0.2;pi;2222,00;\n;;;\n",
    "title": "Our shelf,,\n,,\nIP address,Login,SSH port\n10.0.0.1,pi,\n10.0.0.2,pi,2222\n",
    "tabs, first cell empty": "port\thost\tuser\n\t10.0.0.1\tpi\n2222\t10.0.0.2\tpi\n",
    "labels": "#,IP,Hostname,User,Port,Cost\n1,10.0.0.1,left,pi,,35\n2,10.0.0.2,right,pi,2222,80\n",
    "remark of two lines": 'host,notes\npi@10.0.0.1,"new fan,\nloud"\npi@10.0.0.2:2222,7" screen\n',
    "PowerShell": '#TYPE Object\n"HostName","UserName","Port"\n"10.0.0.1","pi",""\n"10.0.0.2","pi","2222"\n',
    "sum": "host,cost\npi@10.0.0.1,35\npi@10.0.0.2:2222,80\nTotal,115\n",
    "Markdown": "```csv\nhost\npi@10.0.0.1\npi@10.0.0.2:2222\n```\n",
    "two files joined": "host,user\n10.0.0.1,pi\nhost,user\n10.0.0.2:2222,pi\n",
    "INI": "; ours\n[pis]\n10.0.0.1\n10.0.0.2:2222\n[pis:vars]\nansible_user = pi\nport=80\n",
    "INI aliases": "a ansible_host=10.0.0.1 ansible_user=pi\nb:2222 ansible_ssh_host=10.0.0.2 ansible_user='pi'\n",
    "INI children": (
        "localhost ansible_connection=local\n[a]\n10.0.0.[1:2]\n[b]\n10.0.0.2 ansible_port=2222\n"
        "[room:children]\na\n[room:vars]\nansible_user=pi\n[all:vars]\nansible_user=root\n"
    ),
    "TOML": '[[Hosts]]\nAddress = "10.0.0.1"\nuser = pi\n[[device]]\nhost = "pi@10.0.0.2"\nssh-port = "2222"\n',
    "TOML, single brackets": '[device]\nhost = "pi@10.0.0.1"\n[device]\nhost = "pi@10.0.0.2:2222"\n',
    "TOML, named": 'user = "pi"\n[nodes.a]\nip = "10.0.0.1"\n[nodes."10.0.0.2"]\nport = 2222\n',
    "TOML, array": 'devices = ["pi@10.0.0.1", {host = "pi@10.0.0.2", port = 2222}]\n',
}


@pytest.mark.parametrize("name", LISTS)
def test_every_form_gives_the_same_fleet(name, tmp_path):
    for encoding, newline in (("utf-8", "\n"), ("utf-8-sig", "\r\n"), ("utf-16", "\r\n"), ("utf-8", "\r")):
        (tmp_path / "list").write_text(LISTS[name], encoding=encoding, newline=newline)
        assert read_file(tmp_path / "list") == FLEET


@pytest.mark.parametrize(
    ("text", "devices"),
    [
        ("one,pi\ntwo,pi\n", ["pi@one", "pi@two"]),
        ("10-0-0-1.lan\nrack/1\n", ["10-0-0-1.lan", "rack/1"]),
        ("server\nnode\n", ["server", "node"]),
        ("[room]\npi[08:10]\nrack-[a:c:2]\n", ["pi08", "pi09", "pi10", "rack-a", "rack-c"]),
        ("[fd00::1]\nfd00:0::1\nOne.local.\none.local\n", ["[fd00::1]", "One.local."]),
    ],
)
def test_names(text, devices):
    assert list(map(str, devices_in(text))) == devices


def test_an_inventory_says_how_to_log_in():
    text = "one ansible_ssh_private_key_file=/k ansible_python_interpreter=/p ansible_ssh_common_args='-J gate' layers=0..2"
    assert devices_in(text) == [Device("one", layers="0..2", options=DeviceOptions("/k", "gate", "/p"))]


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("left,10.0.0.1\nright,10.0.0.2\n", "line 1: cannot tell what column 1 .* add a first row"),
        ("Rechner;Benutzer\n10.0.0.1;pi\n", "line 1: cannot tell what column 2"),
        ("one,pi,22\ntwo,pi,ssh\n", "line 2: port: 'ssh' is not a port"),
        ("host,user,login\na,b,c\n", "line 1: two columns mean user"),
        ('host,notes\none,"loud\ntwo,\n', "line 2: a quote is not closed"),
        ("host,layers\none,0..2\nONE,2..4\n", "line 3: ONE has other settings in line 2"),
        ("host,layers\none,15-Oct\n", "line 2: layers"),
        ("host,user\n10000001,pi\n", "line 2: '10000001' is not an IP address"),
        ("one\n10.0.0.0/30\n", "line 2: '10.0.0.0/30' is a range of hosts"),
        ("host,user\n10.0.0.1-4,pi\n", "line 2: '10.0.0.1-4' is a range of hosts"),
        ("pi@10.0.0.1-10.0.0.4\n", "line 1: .* is a range of hosts"),
        ("pi{1..3}\n", "line 1: .* is a range of hosts"),
        ("one\nremove\n", "line 2: remove is a command"),
        ("[a]\npi[9:1]\n", "line 2: .* must name 1 to"),
        ("[a]\none ansible_user='{{ me }}'\n", "line 2: ansible_user is a template"),
        ("all:\n  hosts:\n    one:\n", "line 1: YAML"),
        ("[a]\n[a:vars]\nansible_user=pi\n", "names no device"),
        ("devices = []\n", "names no device"),
    ],
)
def test_an_ambiguous_list_is_refused(text, message, tmp_path):
    (tmp_path / "list").write_text(text)
    with pytest.raises(UsageError, match=message):
        read_file(tmp_path / "list")


@given(st.sampled_from(list(LISTS.values())), st.integers(0, 90), st.integers(0, 9), st.text("[]\"',;:=#\n\t -1a\\"))
def test_a_damaged_list_never_crashes_or_becomes_an_ssh_option(text, start, length, noise):
    with contextlib.suppress(Unreadable):
        assert not any(str(device)[0] == "-" for device in devices_in(text[:start] + noise + text[start + length :]))


def test_an_inventorys_variables_are_read_in_any_case():
    assert [str(device) for device in devices_in("[pis]\none\n[pis:vars]\nAnsible_User=pi\n")] == ["pi@one"]
