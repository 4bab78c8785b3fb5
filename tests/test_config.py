"""Settings: four sources, one table, errors that name their source."""

from __future__ import annotations

import errno
import re
from pathlib import Path

import pytest

from meshd.cli import run
from meshd.config import Config, load
from meshd.errors import LocalError, UsageError
from meshd.vocabulary import Endpoint, LayerRange


@pytest.fixture
def env(tmp_path: Path) -> dict[str, str]:
    return {"MESHD_STATE_DIR": str(tmp_path)}


def test_defaults_are_those_of_the_contract(env: dict[str, str]) -> None:
    config = load([], env)
    assert (config.http, config.mesh) == (Endpoint("127.0.0.1", 8090), Endpoint("127.0.0.1", 8091))
    assert (config.target_replicas, config.kv_reserve, config.lane_fraction) == (2, 0.2, 0.6)
    assert (config.route_explore_share, config.route_weight_alpha, config.route_stats_half_life) == (0.3, 1.0, 600)
    assert (config.sessions, config.queued_steps, config.preset, config.detector) == (64, 32, "room", "swim")
    assert (config.mdns, config.admit, config.deterministic, config.open_read) == (True, True, True, False)


def test_a_mesh_key_opens_the_addresses(env: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "mesh.key").write_text("x")
    assert load([], env).http == Endpoint("0.0.0.0", 8090)


def test_flag_beats_environment_beats_file(env: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "meshd.toml").write_text('kv_reserve = 0.5\nname = "file"\nmdns = false\njoin = ["a:1", "b:2"]\n')
    config = load(["--name", "flag"], {**env, "MESHD_NAME": "env", "MESHD_KV_RESERVE": "0.4"})
    assert (config.name, config.kv_reserve, config.mdns) == ("flag", 0.4, False)
    assert config.join == (Endpoint("a", 1), Endpoint("b", 2))
    assert load(["--mdns"], env).mdns


@pytest.mark.parametrize(
    ("file", "more", "deterministic"),
    [
        ("", ["--fast"], False),
        ("", ["--no-exact"], False),
        ("fast = true", [], False),
        ("fast = true", ["--exact"], True),
        ("exact = false", ["--deterministic"], True),
    ],
)
def test_exact_and_fast_are_words_for_deterministic(
    file: str, more: list[str], deterministic: bool, env: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "meshd.toml").write_text(file)
    assert load(more, env).deterministic == deterministic
    assert load(more, {**env, "MESHD_FAST": "1"}).deterministic == (deterministic and bool(more))


@pytest.mark.parametrize("text", ["0..15", "0-15", "0:15", "0, 15", "\u201c0..15\u201d", "'0-15'"])
def test_ranges_in_both_spellings(text: str, env: dict[str, str]) -> None:
    assert load(["--layers", text], env).layers == LayerRange(0, 15)
    assert load(["--layers", "auto"], env).layers is None


@pytest.mark.parametrize(
    ("argv", "named"),
    [
        (["--layers", "15..0"], "--layers"),
        (["--kv-reserve", "nan"], "--kv-reserve"),
        (["--threads", "0"], "--threads"),
        (["--dtype", "bf17"], "bf17"),
        (["--device", "tpu"], "'tpu' is not one of"),
        (["--model", "../x"], "--model: '../x' is not a model name; a folder or a .gguf is pulled first"),
        (["--model", "m@int9"], "'int9' is not one of bf16"),
        (["--name", "a\nb"], "--name"),
        (["--http", "0.0.0.0:1"], "--http 0.0.0.0:1 is not loopback"),
        (["--advertise", "0.0.0.0:8091"], "--advertise: '0.0.0.0:8091' is not an address that a peer can reach"),
        (["--advertise", "[::]"], "--advertise: '[::]' is not an address"),
        (["--advertise-http", "0.0.0.0"], "--advertise-http: '0.0.0.0' is not an address that a peer can reach"),
        (["--http", "127.0.0.1:x"], "'x' is not a port"),
        (["--http", "..:1"], "--http: '..' cannot be the name of a host"),
        (["--mesh", f"{'a' * 300}:1"], "--mesh: 'aaa"),
        (["--join", "n1:1,..:1"], "--join: '..' cannot be the name of a host"),
        (["--join", "http://n1:8090"], "mesh address"),
        (["--join", "n1:8090"], "n1:8091"),
        (["--http", "127.0.0.1:5", "--join", "n1:5"], "HTTP port"),
        (["--http", "127.0.0.1:5", "--mesh", "127.0.0.1:5"], "both"),
        (["--config", "/nonexistent/toml"], "--config"),
        (["--nonsense"], "unknown flag --nonsense; see meshd start --help"),
        (["--modle", "x"], "unknown flag --modle; did you mean --model?"),
        (["--port", "8092"], "unknown flag --port; did you mean --http?"),
        (["smollm2-135m"], "'smollm2-135m' follows no flag: a model is given as --model NAME"),
    ],
)
def test_wrong_values_name_their_flag(argv: list[str], named: str, env: dict[str, str]) -> None:
    with pytest.raises(UsageError, match=re.escape(named)) as caught:
        load(argv, env)
    assert "\n" not in caught.value.message


def test_a_key_file_that_is_not_there(env: dict[str, str]) -> None:
    with pytest.raises(LocalError, match=r"--mesh-key: .*meshd key new") as caught:
        load(["--mesh-key", "/nonexistent/key"], env)
    assert not isinstance(caught.value, UsageError)  # the flag is right, the device lacks the file


@pytest.mark.parametrize(
    ("mode", "words"), [(0o644, "can be read by others"), (0o600, "is damaged"), (None, "it is a folder")]
)
def test_a_key_file_that_cannot_be_used_names_its_flag(
    mode: int | None, words: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    key = tmp_path / "k"
    if mode is None:
        key.mkdir()
    else:
        key.write_text("x")
        key.chmod(mode)
    argv = ["start", "--http", "127.0.0.1:0", "--mesh", "127.0.0.1:0", "--no-mdns", "--state-dir", str(tmp_path / "s")]
    assert run([*argv, "--mesh-key", str(key)]) == 1
    said = capsys.readouterr().err
    assert said.startswith("meshd: --mesh-key: ")
    assert words in said
    assert ("chmod" in said) == (mode == 0o644)


def test_a_model_is_named_as_the_hub_shows_it(tmp_path: Path) -> None:
    for given in ("org/name:Q4_K_M", "hf.co/org/name:Q4_K_M", "https://huggingface.co/org/name:Q4_K_M"):
        assert load(["--model", given, "--state-dir", str(tmp_path)], {}).model == "org/name:Q4_K_M"


def test_a_state_folder_that_is_none_names_its_flag(tmp_path: Path) -> None:
    (tmp_path / "file").write_text("")
    for place in ("file", "file/below"):
        with pytest.raises(LocalError, match="--state-dir") as caught:
            load([], {"MESHD_STATE_DIR": str(tmp_path / place)})
        assert not isinstance(caught.value, UsageError)
    with pytest.raises(UsageError, match=r"--config: .* cannot be read"):
        load(["--config", str(tmp_path)], {"MESHD_STATE_DIR": str(tmp_path)})


def test_a_block_list_that_cannot_be_read_whole_lets_nobody_in(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """Later the last good list stays in force; at the start there is none."""
    (tmp_path / "blocked").write_text("a1b2\n")
    argv = ["start", "--http", "127.0.0.1:0", "--mesh", "127.0.0.1:0", "--no-mdns", "--state-dir", str(tmp_path)]
    assert run(argv) == 1
    assert f"block list {tmp_path / 'blocked'}, line 1: 'a1b2' is not a node id" in capsys.readouterr().err


@pytest.mark.parametrize("flag", ["--mesh-key", "--state-dir"])
def test_a_folder_that_may_not_be_searched_names_the_flag(
    flag: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Root may search any folder, so the refusal is played."""

    def stat(path: Path, **_: bool) -> None:
        raise PermissionError(errno.EACCES, "Permission denied", str(path))

    monkeypatch.setattr(Path, "stat", stat)
    with pytest.raises(LocalError, match=f"{flag}: {tmp_path}/[a-z.]* cannot be accessed: Permission denied"):
        load([flag, str(tmp_path / "k" if flag == "--mesh-key" else tmp_path)], {})


@pytest.mark.parametrize("text", ["~nobody.of.that.name/x", "a\0b", ""])
def test_what_is_no_path_is_wrong_usage(text: str, env: dict[str, str]) -> None:
    with pytest.raises(UsageError, match="--state-dir"):
        load(["--state-dir", text], env)


def test_unknown_key_and_wrong_value_in_the_file(env: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "meshd.toml").write_text("kv_resreve = 0.5\n")
    with pytest.raises(UsageError, match="kv_resreve"):
        load([], env)
    (tmp_path / "meshd.toml").write_text("kv_reserve = 5\n")
    with pytest.raises(UsageError, match=r"meshd\.toml: kv_reserve"):
        load([], env)


@pytest.mark.parametrize(
    "text", ["capacity-mb = 2GB", "Capacity_MB = 2048", "MESHD_CAPACITY_MB=2g", "--capacity-mb: 2 GB"]
)
def test_a_key_in_another_spelling_is_the_key(text: str, env: dict[str, str], tmp_path: Path) -> None:
    (tmp_path / "meshd.toml").write_text(f"{text}\nno-mdns = true\n")
    config = load([], env)
    assert (config.capacity_mb, config.mdns) == (2048, False)


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("a = 1\n", "unknown key 'a' (line 1); meshd start --help lists all"),
        ("\nmodle = 'x'\n", "unknown key 'modle' (line 2); did you mean model?"),
        ("port = 8092\n", "unknown key 'port' (line 1); did you mean http?"),
        ("model = 'x'\nModel = 'y'\n", "model is set twice (line 2)"),
        ("[meshd]\nmodel = 'x'\n", "remove the line [meshd]"),
        (
            "name = 'x'\ncapacity_mb = much\n",
            "capacity_mb: 'much' is not a size in MB, such as 900, 900MB or 2GB (line 2)",
        ),
        ("model = 'x\n", "line 1"),
    ],
)
def test_what_is_wrong_in_the_file_names_file_key_and_line(
    text: str, words: str, env: dict[str, str], tmp_path: Path
) -> None:
    (tmp_path / "meshd.toml").write_text(text)
    with pytest.raises(UsageError, match=re.escape(words)) as caught:
        load([], env)
    assert caught.value.message.startswith(f"{tmp_path / 'meshd.toml'}: ")


@pytest.mark.parametrize(
    "argv",
    [
        ["--capacity_mb", "2GB", "--mdns=false", "--kv-reserve", "30%"],
        ["--Capacity-MB=2048", "--mdns", "off", "--kv_reserve=0.3"],
        ["\u2014capacity-mb", "2 GB", "-no-mdns", "--kv-reserve", "0.3"],
    ],
)
def test_a_flag_in_another_spelling_is_the_flag(argv: list[str], env: dict[str, str]) -> None:
    config = load(argv, env)
    assert (config.capacity_mb, config.mdns, config.kv_reserve) == (2048, False, 0.3)


def test_a_variable_that_is_nearly_a_setting_is_pointed_out(
    env: dict[str, str], caplog: pytest.LogCaptureFixture
) -> None:
    assert (
        load([], {**env, "MESHD_MODLE": "x", "MESHD_API_KEY": "k", "MESHD_URL": "u", "MESHD_SEED": "1"}).model is None
    )
    assert caplog.messages == ["MESHD_MODLE is not a setting; did you mean MESHD_MODEL?"]


def test_a_value_in_another_spelling_is_the_value(env: dict[str, str]) -> None:
    config = load(["--dtype", "BFloat16", "--log-level", "WARN", "--preset", "Lan"], env)
    assert (config.dtype, config.log_level, config.preset) == ("bf16", "warning", "lan")


@pytest.mark.parametrize("text", ["7001", ":7001"])
def test_a_port_alone_is_one_of_the_default_host(text: str, env: dict[str, str], tmp_path: Path) -> None:
    assert load(["--http", text], env).http == Endpoint("127.0.0.1", 7001)
    (tmp_path / "mesh.key").write_text("x")
    assert load(["--mesh", text], env).mesh == Endpoint("0.0.0.0", 7001)


@pytest.mark.parametrize("flag", ["--mesh-key", "--api-key-file"])
@pytest.mark.parametrize("key", ["mesh-key-v1:ABCDEF", f"mesh-{'0f' * 20}"])
def test_a_key_in_a_files_place_is_not_shown(flag: str, key: str, env: dict[str, str]) -> None:
    with pytest.raises(UsageError, match=f"{flag}: this is a key; give the file") as caught:
        load([flag, key], env)
    assert key not in caught.value.message


@pytest.mark.parametrize("text", ["[::1]:7002", "::1", "[::1]"])
def test_ipv6_literals(text: str, env: dict[str, str]) -> None:
    assert load(["--join", text], env).join[0].host == "::1"
    assert load(["--mesh", "[::1]:7001"], env).mesh == Endpoint("::1", 7001)
    assert str(Endpoint("::1", 7001)) == "[::1]:7001"


def test_insecure_lan_opens_other_addresses_without_a_key(env: dict[str, str]) -> None:
    assert load(["--insecure-lan", "--http", "0.0.0.0:80"], env).http == Endpoint("0.0.0.0", 80)


def test_help_tells_a_default_of_one_too(
    capsys: pytest.CaptureFixture[str], env: dict[str, str], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("meshd.config._RARE_SETTINGS", ())
    with pytest.raises(SystemExit):
        load(["--help"], env)
    about = capsys.readouterr().out.split("  --route-weight-alpha ")[1].split("\n  --")[0]
    assert "(default: 1.0)" in about


def test_every_setting_has_a_flag_that_the_help_names(capsys: pytest.CaptureFixture[str], env: dict[str, str]) -> None:
    with pytest.raises(SystemExit):
        load(["--help"], env)
    shown = capsys.readouterr().out
    for name in Config.__dataclass_fields__:
        assert "--" + name.removesuffix("_").replace("_", "-") in shown


def test_several_models_by_flag_variable_and_file(tmp_path: Path) -> None:
    state, both = ["--state-dir", str(tmp_path)], ("hash:4,layer_mb=1", "org/b")
    assert load([*state, "--model", "hash:4", "--model", both[1], "--model", both[0]], {}).models == both
    assert load(state, {"MESHD_MODEL": "hash:4,layer_mb=1, hf.co/org/b"}).models == both
    (tmp_path / "meshd.toml").write_text(f"model = {list(both)}\nkeep_alive = '1h30m'\n")
    assert (load(state, {}).models, load(state, {}).keep_alive) == (both, 5400)
    assert load([*state, "--model", "c"], {}).models == ("c",)
    assert load([*state, "--keep-alive", "-1"], {}).keep_alive == float("inf")
    with pytest.raises(UsageError, match="7 models are given"):
        load([*state, "--model", "a,b,c,d,e,f,g"], {})
