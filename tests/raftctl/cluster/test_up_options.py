"""``cluster up`` options: initial values, changes on restart, and conflicts with an existing cluster."""

from pathlib import Path

import pytest
from msgspec.structs import replace

from raftctl.cluster.join_files import Backup
from raftctl.cluster.up_options import UpOptions
from raftctl.discovery.cluster_record import ClusterOptions, ClusterRecord, NodeRecord
from raftd.errors import ExitCode, InvalidRequest, RaftdError

CONFIG = """
slots = 2
allow = "shell"
tick_ms = 40
"""
RECORD = ClusterRecord(
    name="c",
    cluster_id="c" * 16,
    created_at="now",
    options=ClusterOptions(),
    nodes=(NodeRecord("n1", store_id="1" * 16, port=4001),),
    complete=True,
)


def test_python_and_shell_are_allowed_by_default() -> None:
    assert UpOptions().resolve() == ClusterOptions(slots=None, allow=("python", "shell"))
    assert UpOptions(allow=("shell",)).resolve().allow == ("shell",)
    assert UpOptions(allow=("none",)).resolve().allow == ()


def test_config_file_provides_defaults(tmp_path: Path) -> None:
    file = tmp_path / "raftd.toml"
    file.write_text(CONFIG)
    options = UpOptions(config=file).resolve()
    assert options.slots == 2
    assert options.allow == ("shell",)
    assert UpOptions(slots=3, allow=("none",), config=file).resolve() == replace(options, slots=3, allow=())


def test_up_rejects_changed_config_file(tmp_path: Path) -> None:
    file = tmp_path / "raftd.toml"
    file.write_text(CONFIG)
    options = UpOptions(config=file).resolve()
    UpOptions(config=file).check_matches(replace(RECORD, options=options))

    file.write_text("tick_ms = 60\n")
    with pytest.raises(RaftdError, match="different config file"):
        UpOptions(config=file).check_matches(replace(RECORD, options=options))


@pytest.mark.parametrize(("text", "problem"), [("allow = [", "Invalid value"), ("slots = []", "slots")])
def test_invalid_config_file_is_rejected(tmp_path: Path, text: str, problem: str) -> None:
    (tmp_path / "raftd.toml").write_text(text)
    with pytest.raises(InvalidRequest, match=rf"raftd\.toml: .*{problem}"):
        UpOptions(config=tmp_path / "raftd.toml").resolve()


def test_restart_changes_only_specified_options() -> None:
    before = ClusterOptions(slots=2, allow=("python",), fault_injection=False, metrics=True)
    assert UpOptions().apply_to(before) == before
    assert UpOptions(allow=("shell",)).apply_to(before) == replace(before, allow=("python", "shell"))
    assert UpOptions(allow=("none",), metrics=False).apply_to(before) == replace(
        before, allow=(), metrics=False
    )


def test_up_accepts_matching_cluster() -> None:
    UpOptions().check_matches(RECORD)
    UpOptions(size=1, workers=0, slots=1, allow=("shell",), metrics=False).check_matches(RECORD)


@pytest.mark.parametrize(
    ("options", "difference", "hint"),
    [
        (UpOptions(size=5), "1 node, not 5", "raftctl node add"),
        (UpOptions(workers=2), "0 workers, not 2", "raftctl node add"),
        (UpOptions(slots=2), "other options", "raftctl cluster restart"),
        (UpOptions(allow=("none",)), "other options", "raftctl cluster restart"),
        (UpOptions(fault_injection=False), "other options", "raftctl cluster restart"),
        (UpOptions(log_format="json"), "other options", "raftctl cluster restart"),
        (UpOptions(slow=True), "fast elections", "another NAME"),
        (UpOptions(backup=Backup(Path("a.backup"), checksum="")), "--from", "another NAME"),
    ],
)
def test_up_rejects_mismatched_cluster(options: UpOptions, difference: str, hint: str) -> None:
    with pytest.raises(RaftdError, match=f"already exists, .*{difference}") as exc_info:
        options.check_matches(RECORD)
    assert exc_info.value.exit_code is ExitCode.REJECTED
    assert hint in exc_info.value.hint


def test_local_cluster_rejects_data_dir(tmp_path: Path) -> None:
    (config := tmp_path / "config.toml").write_text('data_dir = "/scratch"')
    with pytest.raises(InvalidRequest, match="data_dir") as raised:
        UpOptions(config=config).resolve()
    assert "XDG_STATE_HOME" in raised.value.hint
