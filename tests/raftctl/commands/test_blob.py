"""``raftctl blob``: selecting blobs and download destinations."""

from pathlib import Path

from raftd.errors import ExitCode
from tests.raftctl.harness.cli_runner import CliRunner


def upload(cli: CliRunner, path: Path) -> str:
    """Upload a blob whose name and content are the file's name. Return its digest."""
    path.write_text(path.name)
    return cli("blob", "put", str(path), "--name", path.name).out.strip()


def test_list_selects_by_digest_or_name_prefix(cli: CliRunner, tmp_path: Path) -> None:
    data = upload(cli, tmp_path / "data")
    model = upload(cli, tmp_path / "model")
    upload(cli, tmp_path / "other")

    assert cli("blob", "list", "da", data, model, "-q").out.split() == [data, model]
    assert cli("blob", "list", "ab" * 32).code == ExitCode.NOT_FOUND


def test_get_creates_a_directory_but_does_not_overwrite_in_it(cli: CliRunner, tmp_path: Path) -> None:
    upload(cli, tmp_path / "data")
    command = ("blob", "get", "data", "--into", f"{tmp_path}/out/")
    assert cli(*command).code == ExitCode.OK
    assert (tmp_path / "out/data").read_text() == "data"
    assert cli(*command).code == ExitCode.REJECTED
