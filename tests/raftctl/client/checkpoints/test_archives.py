"""Packing and unpacking checkpoints of files."""

import io
import os
import tarfile
from collections.abc import Callable, Iterable
from pathlib import Path
from typing import Any

import pytest

from raftctl.client.checkpoints import archives
from raftd.errors import InvalidArguments, Rejected


@pytest.fixture
def root(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """The current directory of a task that has written `ck/step-2/n` and `model`."""
    root = tmp_path / "first attempt"
    (root / "ck/step-2").mkdir(parents=True)
    (root / "ck/step-2/n").write_text("2")
    (root / "model").write_text("weights")
    monkeypatch.chdir(root)
    return root


def save_and_restore(root: Path, *paths: str | Path, replaced: Iterable[str] = ()) -> Path:
    """Return the directory of the next attempt."""
    archive, target = io.BytesIO(), root.with_name("second attempt")
    archives.pack(paths, root, archive)
    target.mkdir(exist_ok=True)
    archives.unpack(archive, target, archives.ReplacedInputs(replaced).may_overwrite)
    return target


def list_tree(directory: Path) -> set[str]:
    return {str(path.relative_to(directory)) for path in directory.rglob("*") if not path.is_dir()}


def test_files_keep_their_content_mode_and_time(root: Path) -> None:
    odd_name = os.fsdecode(b"ck/caf\xe9 -")
    Path(odd_name).write_text("odd")
    Path("ck/empty").mkdir()
    Path("model").chmod(0o700)
    target = save_and_restore(root, "model", "ck/", "./ck/step-2/n")
    assert list_tree(target) == {"model", "ck/step-2/n", odd_name}
    assert (target / "ck/empty").is_dir()
    old, new = Path("model").stat(), (target / "model").stat()
    assert (new.st_mode, new.st_mtime_ns) == (old.st_mode, old.st_mtime_ns)


def test_names_are_relative_to_the_root_after_chdir(root: Path) -> None:
    os.chdir("ck/step-2")
    assert list_tree(save_and_restore(root, "n", "../../model")) == {"ck/step-2/n", "model"}


def test_absolute_path_may_reach_the_root_through_a_symlink(root: Path) -> None:
    root.with_name("alias").symlink_to(root)
    target = save_and_restore(root, root.with_name("alias") / "model", root / "ck")
    assert list_tree(target) == {"ck/step-2/n", "model"}


@pytest.mark.parametrize("path", [".", "", "ck/..", "..", "../outside", "/etc/hostname"])
def test_root_and_paths_outside_it_are_rejected(root: Path, path: str) -> None:
    root.with_name("outside").touch()
    with pytest.raises(InvalidArguments):
        save_and_restore(root, "model", path)


@pytest.mark.parametrize("paths", [(), ("empty",)])
def test_checkpoint_without_files_is_rejected(root: Path, paths: tuple[str, ...]) -> None:
    Path("empty").mkdir()
    with pytest.raises(InvalidArguments):
        save_and_restore(root, *paths)


def test_missing_file_is_an_error(root: Path) -> None:
    with pytest.raises(FileNotFoundError, match="optimizer"):
        save_and_restore(root, "model", "optimizer")


def test_relative_links_to_saved_entries_stay_links(root: Path) -> None:
    links = {
        "ck/latest": "step-2",
        "ck/step-2/best": "../../model",
        "ck/again": "./latest/",
        "a/b": "../model",
    }
    Path("a").mkdir()
    for name, destination in links.items():
        os.symlink(destination, name)
    target = save_and_restore(root, "ck", "model", "a/b")
    assert {name: os.readlink(target / name) for name in links} == links
    assert (target / "ck/again/best").read_text() == "weights"


def test_other_links_to_files_become_files(root: Path) -> None:
    os.symlink("../model", "ck/unsaved")
    os.symlink(root / "ck/step-2/n", "ck/absolute")
    target = save_and_restore(root, "ck")
    for name, content in (("ck/unsaved", "weights"), ("ck/absolute", "2")):
        assert not (target / name).is_symlink()
        assert (target / name).read_text() == content


@pytest.mark.parametrize(
    ("create", "path"),
    [
        (lambda: os.symlink("step-2", "ck/odd"), "ck/odd"),
        (lambda: os.symlink("step-2", "ck/odd"), "ck/odd/n"),
        (lambda: os.symlink(os.path.abspath("ck/step-2"), "ck/odd"), "ck"),
        (lambda: os.symlink("..", "ck/odd"), "ck"),
        (lambda: os.symlink("nowhere", "ck/odd"), "ck"),
        (lambda: os.symlink("odd", "ck/odd"), "ck"),
        (lambda: os.mkfifo("ck/odd"), "ck"),
    ],
    ids=["unsaved directory", "through a link", "absolute", "root", "broken", "loop", "pipe"],
)
def test_entry_that_cannot_be_restored_is_named(root: Path, create: Callable[[], None], path: str) -> None:
    create()
    with pytest.raises(InvalidArguments, match="ck/odd"):
        save_and_restore(root, "model", path)


@pytest.mark.parametrize(
    "change",
    [
        lambda path: path.write_text("a longer line"),
        lambda path: path.write_text(""),
        lambda path: path.unlink(),
        lambda path: path.with_name("n2").touch(),
        lambda path: (path.with_name("new").write_text("3"), path.with_name("new").replace(path)),
    ],
    ids=["grows", "shrinks", "disappears", "appears", "is replaced"],
)
@pytest.mark.parametrize("offset", [0, 3_072, 5_120])
def test_file_that_changes_while_it_is_packed_is_named(
    root: Path, change: Callable[[Path], object], offset: int
) -> None:
    changes = [change]

    class InterruptedArchive(io.BytesIO):
        def write(self, data: Any, /) -> int:
            if self.tell() >= offset and changes:
                changes.pop()(Path("ck/step-2/n"))
            return super().write(data)

    with pytest.raises(Rejected, match="ck/step-2/n"):
        archives.pack(["ck", "model"], root, InterruptedArchive())


def test_restore_overwrites_inputs_unless_a_retry_has_replaced_them(root: Path) -> None:
    Path("ck/post.py").write_text("old")
    inputs = root.with_name("second attempt")
    (inputs / "ck").mkdir(parents=True)
    (inputs / "ck/post.py").write_text("fixed")
    (inputs / "model").write_text("initial weights")
    target = save_and_restore(root, "ck", "model", replaced=["ck/post.py"])
    contents = {name: (target / name).read_text() for name in list_tree(target)}
    assert contents == {"ck/post.py": "fixed", "ck/step-2/n": "2", "model": "weights"}


@pytest.mark.parametrize("directory", ["ck/", "./"])
def test_restore_does_not_guess_which_files_of_a_replaced_directory_are_fixes(
    root: Path, directory: str
) -> None:
    initial = root.with_name("second attempt") / "ck/step-2/n"
    initial.parent.mkdir(parents=True)
    initial.write_text("0")
    with pytest.raises(Rejected, match="ck/step-2/n"):
        save_and_restore(root, "ck", replaced=[directory])
    assert initial.read_text() == "0"
    initial.unlink()
    save_and_restore(root, "ck", replaced=[directory])
    assert initial.read_text() == "2"


@pytest.mark.parametrize(
    "links",
    [
        {"a/l": "/etc"},
        {"a/l": "../.."},
        {"a/l": "missing"},
        {"a/b/l": "../../c", "a/b/l/m": "../../../c"},
        {"a/b/l": "../../c", "a/m": "b/l/../../c"},
    ],
)
def test_forged_link_cannot_lead_out_of_the_destination(tmp_path: Path, links: dict[str, str]) -> None:
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        for name, destination in {"a": "", "a/b": "", "a/c": "", "c": "", **links}.items():
            member = tarfile.TarInfo(name)
            member.type, member.linkname = tarfile.SYMTYPE if destination else tarfile.DIRTYPE, destination
            tar.addfile(member)
    with pytest.raises(OSError, match="forbidden entry"):
        archives.unpack(archive, tmp_path)
