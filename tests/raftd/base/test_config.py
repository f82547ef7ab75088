"""Tests for configuration sources, limits and validation errors."""

from __future__ import annotations

from pathlib import Path
from typing import Any

import pytest

from raftd.base import addresses, capacity, config
from raftd.base.addresses import split_address
from raftd.base.config import SETTINGS, NodeConfig, is_loopback, split_reachable_address
from raftd.errors import ConfigError
from raftd.scheduler.rules import guards
from raftd.spec.limits import MAX_LABELS, MAX_SLOTS

DATA = {"data_dir": "/data"}


def load(flags: dict[str, Any], environment: dict[str, str], file: Path | None) -> NodeConfig:
    """Load the config of a node whose join file sets only its name."""
    return config.load(flags, environment, file, {"name": "n1"}, Path("/nodes"))


def config_error(
    flags: dict[str, Any] | None = None, environment: dict[str, str] | None = None, file: Path | None = None
) -> str:
    """Assert that these settings are rejected, and return the error."""
    with pytest.raises(ConfigError) as caught:
        load({**DATA, **(flags or {})}, environment or {}, file)
    return caught.value.message


def toml(path: Path, text: str) -> Path:
    file = path / "raftd.toml"
    file.write_text(text, encoding="utf-8")
    return file


def test_no_setting_is_required() -> None:
    found = load({}, {}, None)
    assert found == NodeConfig(Path("/nodes/n1"), name="n1")
    assert found.address == found.listen


def test_a_flag_overrides_the_environment_which_overrides_the_file(tmp_path: Path) -> None:
    file = toml(tmp_path, 'data_dir = "/file"\nslots = 1\ntick_ms = 11\nlog_level = "debug"')
    found = load({"slots": 3}, {"RAFTD_SLOTS": "2", "RAFTD_TICK_MS": "22", "RAFTD_HOME": "x"}, file)
    assert (found.slots, found.tick_ms, found.log_level) == (3, 22, "debug")
    assert found.data_dir == Path("/file")


def test_an_empty_flag_overrides_a_list_in_the_file(tmp_path: Path) -> None:
    file = toml(tmp_path, 'data_dir = "/file"\nallow = ["shell"]')
    assert load({}, {}, file).allow == ("shell",)
    assert load({"allow": [""]}, {}, file).allow == ()


def test_a_setting_can_be_a_flag_a_variable_or_in_the_file(tmp_path: Path) -> None:
    text = {
        "data_dir": "/d", "listen": "127.0.0.1:1", "advertise": "127.0.0.1:2", "slots": "4", "allow": "shell",
        "labels": "a=1,b=2", "partitions_file": "/c", "tick_ms": "60",
        "heartbeat_ticks": "3", "election_ticks": "9", "segment_bytes": "65536", "slot_nice": "0",
        "stop_grace_ms": "0", "output_limit_bytes": "1024", "log_file": "/l", "log_file_bytes": "4096",
        "log_level": "error", "name": "n1", "snapshot_entries": "7", "snapshot_log_bytes": "4096",
        "snapshot_catchup_entries": "0", "consistency_check_interval": "9", "trace": "/t.jsonl",
        "task_memory_bytes": "2", "output_retention_attempts": "5", "output_retention_bytes": "5000000",
        "certificate_ttl": "60", "unread_output_bytes": "2048", "vote_delay_ms": "100",
        "peers": "n2=c@127.0.0.1:5,n3=d@127.0.0.1:6", "log_format": "json", "metrics": "127.0.0.1:7",
        "single_host": "true",
    }  # fmt: skip
    by_variable = load({}, {f"RAFTD_{key.upper()}": value for key, value in text.items()}, None)
    lines = "\n".join(f'{key} = "{value}"' for key, value in text.items())
    assert load({}, {}, toml(tmp_path, lines)) == by_variable
    assert load(text, {}, None) == by_variable
    assert by_variable.labels == {"a": "1", "b": "2"}
    assert by_variable.address == "127.0.0.1:2"


def test_a_peer_consists_of_name_store_and_address() -> None:
    peer = "n2=00000000000000ab@127.0.0.1:5"
    assert load({**DATA, "peers": [peer]}, {}, None).peers == (peer,)
    assert config.parse_member("peers", peer) == ("n2", 0xAB, "127.0.0.1:5")
    for wrong in ("n2", "n2@127.0.0.1:5", "n2=ab@127.0.0.1:0", "n2=xy@127.0.0.1:5"):
        assert wrong.partition("=")[0] in config_error({"peers": [wrong]})


def test_a_limit_that_the_system_does_not_support_is_refused(monkeypatch: pytest.MonkeyPatch) -> None:
    load({"data_dir": "/d", "task_memory_bytes": 1}, {}, None)
    monkeypatch.setattr("sys.platform", "darwin")
    assert "requires Linux" in config_error({"task_memory_bytes": 1})


def test_the_error_for_a_number_names_the_limits_and_the_source(tmp_path: Path) -> None:
    assert [load({**DATA, "slot_nice": value}, {}, None).slot_nice for value in ("0", 19)] == [0, 19]
    for wrong in (-1, 20, "20", "", "ten", "1.5", "9" * 5_000, True, 1.5):
        assert (
            config_error({"slot_nice": wrong}) == f"--slot-nice = {wrong!r} must be an integer from 0 to 19"
        )
    assert config_error({}, {"RAFTD_SLOT_NICE": "20"}).startswith("RAFTD_SLOT_NICE = '20' must be")
    file = toml(tmp_path, "slot_nice = 20")
    assert config_error(file=file).startswith(f"{file}: slot_nice = 20 must be")


@pytest.mark.parametrize("setting", SETTINGS.values(), ids=list(SETTINGS))
def test_every_setting_has_a_help_text_and_every_number_has_limits(setting: config.Setting) -> None:
    assert "None" not in setting.help + setting.syntax[1]


@pytest.mark.parametrize(
    ("flags", "said"),
    [
        ({"single_host": "perhaps"}, "must be true or false"),
        ({"single_host": 2}, "must be true or false"),
        ({"data_dir": ""}, "must be a path"),
        ({"data_dir": 7}, "must be a path"),
        ({"allow": [1]}, "must be a list of strings"),
        ({"labels": ["novalue"]}, "--label = ['novalue'] must be a list of KEY=VALUE"),
        ({"labels": ["=x"]}, "must be a list of KEY=VALUE"),
        ({"labels": {"a": 1}}, "must be a list of KEY=VALUE"),
        ({"labels": [f"l{number}=x" for number in range(65)]}, "at most 64 labels"),
        ({"labels": ["a=" + "x" * 257]}, "at most 64 labels, of at most 256 characters"),
        ({"log_level": "loud"}, "'loud' must be debug, info, warning or error"),
        ({"log_format": "xml"}, "'xml' must be text or json"),
        ({"metrics": "127.0.0.1:0"}, "requires a fixed port"),
        ({"election_ticks": 4, "heartbeat_ticks": 2}, "must be more than twice"),
        ({"vote_delay_ms": 250}, "must be less than a quarter of the election timeout (20 ticks of 50 ms)"),
        ({"listen": "localhost"}, "expected HOST:PORT"),
        ({"listen": ":7411"}, "expected HOST:PORT"),
        ({"listen": "127.0.0.1:"}, "expected HOST:PORT"),
        ({"listen": "127.0.0.1:65536"}, "expected HOST:PORT"),
        ({"listen": "127.0.0.1:" + "9" * 5_000}, "expected HOST:PORT"),
        ({"listen": "127.0.0.1:٣"}, "expected HOST:PORT"),
        ({"listen": "::1:7411"}, "expected HOST:PORT"),
        ({"listen": "a b:7411"}, "expected HOST:PORT"),
        ({"listen": "127.0.0.1:0"}, "--listen = 127.0.0.1:0: a node requires two consecutive fixed ports"),
        ({"listen": "127.0.0.1:65535"}, "--listen = 127.0.0.1:65535: a node requires two consecutive fixed ports"),
        ({"advertise": "127.0.0.1:0"}, "--advertise = 127.0.0.1:0: a node requires two consecutive fixed ports"),
        ({"advertise": "h" * 300 + ":1"}, "exceeds 256 characters"),
        ({"listen": "0.0.0.0:7411"}, "--listen = 0.0.0.0:7411 is a wildcard address, which peers cannot connect to"),
        ({"listen": "[::]:7411"}, "--listen = [::]:7411 is a wildcard address, which peers cannot connect to"),
        ({"advertise": "0.0.0.0:1"}, "--advertise = 0.0.0.0:1 is a wildcard address, which peers cannot connect to"),
        ({"peers": ["m1=1@0.0.0.0:1"]}, "--peer m1=1@0.0.0.0:1 is a wildcard address, which peers cannot connect to"),
        ({"name": "../w1"}, "--name '../w1' is not a valid name"),
    ],
)  # fmt: skip
def test_the_error_names_the_wrong_setting(flags: dict[str, Any], said: str) -> None:
    assert said in config_error(flags)


@pytest.mark.parametrize("host", ["0.0.0.0", "[::]"])
def test_a_node_can_listen_on_all_addresses_if_it_names_one_of_them(host: str) -> None:
    with pytest.raises(ConfigError) as raised:
        load({**DATA, "listen": f"{host}:7411"}, {}, None)
    assert raised.value.hint == "add --advertise HOST:7411 with this machine's hostname or IP address"
    assert load({**DATA, "listen": f"{host}:7411", "advertise": "m1:1"}, {}, None).address == "m1:1"


@pytest.mark.parametrize("host", ["127.0.0.1", "127.9.9.9", "localhost", "::1"])
def test_loopback_addresses_are_recognized(host: str) -> None:
    assert is_loopback(host)


def test_addresses_are_split_into_host_and_port() -> None:
    assert split_address("127.0.0.1:0") == ("127.0.0.1", 0)
    assert split_address("[::1]:7411") == ("::1", 7411)
    assert split_reachable_address("x", "example.org:1") == ("example.org", 1)


@pytest.mark.parametrize(
    ("text", "said"),
    [
        ('listen = "a..b:7000"', "invalid host"),
        ("slots = ", "is not valid TOML"),
        ("slot = 1", "unknown setting 'slot'"),
        ("slots = 1.5", "slots = 1.5 must be an integer"),
        ("[slots]\na = 1", "must be an integer"),
    ],
)
def test_the_error_names_an_invalid_file(tmp_path: Path, text: str, said: str) -> None:
    file = toml(tmp_path, text)
    message = config_error(file=file)
    assert said in message
    assert str(file) in message


@pytest.mark.parametrize(
    ("key", "said"),
    [
        ("snapshot-catchup-entries", "did you mean snapshot_catchup_entries?"),
        ("Slot", "did you mean slots?"),
        ("colour", "raftd run --help-all"),
    ],
)
def test_the_error_for_a_misspelt_setting_suggests_a_name(tmp_path: Path, key: str, said: str) -> None:
    with pytest.raises(ConfigError) as caught:
        load(DATA, {}, toml(tmp_path, f"{key} = true"))
    assert caught.value.hint.startswith(said)


def test_an_unreadable_settings_file_is_reported(tmp_path: Path) -> None:
    assert "cannot read the settings file" in config_error(file=tmp_path / "none.toml")
    assert "cannot read the settings file" in config_error(file=tmp_path)
    binary = tmp_path / "binary.toml"
    binary.write_bytes(b"\xff\xfe")
    assert "is not valid TOML" in config_error(file=binary)


def test_a_small_container_on_a_large_machine_gets_few_slots(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(capacity, "cores", lambda: 128)
    monkeypatch.setattr(capacity, "memory_mib", lambda: 256)
    assert load(DATA, {}, None).slots == 8


def test_settings_and_records_have_the_same_limits_for_labels() -> None:
    assert config.MAX_LABELS == MAX_LABELS
    assert addresses.MAX_TEXT_CHARS == guards.MAX_TEXT_CHARS
    assert load({**DATA, "slots": 0}, {}, None).slots == 0
    assert config_error({"slots": -1}).endswith(f" to {MAX_SLOTS}")
