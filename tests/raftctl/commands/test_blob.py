"""``raftctl blob``: selecting blobs and download destinations."""

from pathlib import Path

from raftd.errors import ExitCode
from tests.raftctl.harness.shell import Shell


def upload(shell: Shell, path: Path) -> str:
    """Upload a blob whose name and content are the file's name. Return its digest."""
    path.write_text(path.name)
    return shell("blob", "put", str(path), "--name", path.name).out.strip()


def test_list_selects_by_digest_or_name_prefix(shell: Shell, tmp_path: Path) -> None:
    data, model, _ = (upload(shell, tmp_path / name) for name in ("data", "model", "other"))
    assert shell("blob", "list", "da", data, model, "-q").out.split() == [data, model]
    assert shell("blob", "list", "ab" * 32).code == ExitCode.NOT_FOUND


def test_get_creates_a_directory_but_does_not_overwrite_in_it(shell: Shell, tmp_path: Path) -> None:
    upload(shell, tmp_path / "data")
    command = ("blob", "get", "data", "--into", f"{tmp_path}/out/")
    assert shell(*command).code == ExitCode.OK
    assert (tmp_path / "out/data").read_text() == "data"
    assert shell(*command).code == ExitCode.REJECTED
