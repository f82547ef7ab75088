"""A task whose script cannot be executed reports the problem and the command that fixes it."""

import sys
from pathlib import Path

import pytest

from raftd.base.reason_messages import describe_reason
from raftd.scheduler.state.model import AttemptOutcome
from raftd.slot.scripts import DOS2UNIX, describe_exec_error, diagnose_script
from tests.raftd.executor.fakes import Rig, assignment

MARK = b"\xef\xbb\xbf"

REPAIRED = {
    "windows": (b"#!/bin/sh\r\ntrue\r\n", 0o700, "has Windows line endings"),
    "windows-env": (b"#!/usr/bin/env sh\r\ntrue\r\n", 0o700, "has Windows line endings"),
    "windows-option": (b"#!/bin/sh -e\r\ntrue\r\n", 0o700, "has Windows line endings"),
    "mark": (MARK + b"#!/bin/sh\n", 0o700, "begins with a byte order mark"),
    "both": (MARK + b"#!/bin/sh\r\ntrue\r\n", 0o700, "begins with a byte order mark"),
    "not executable": (b"#!/bin/sh\n", 0o600, "is not executable"),
}
"""Scripts that one command can fix: content, mode and problem."""


@pytest.mark.ci
@pytest.mark.parametrize("name", REPAIRED)
async def test_the_command_in_the_reason_repairs_a_script(tmp_path: Path, name: str) -> None:
    content, mode, fault = REPAIRED[name]
    script = tmp_path / name
    script.write_bytes(content)
    script.chmod(mode)
    async with Rig(tmp_path / "node") as rig:
        end = await rig.run(assignment(1, "shell", str(script)))
        assert end.outcome is AttemptOutcome.FAILED
        assert f"'{script}' {fault}; to " in describe_reason(end.reason)
        command = describe_reason(end.reason).partition("; to ")[2].partition(": ")[2]
        for counter, argv in ((2, ("sh", "-c", command)), (3, (str(script),))):
            assert (await rig.run(assignment(counter, "shell", *argv))).outcome is AttemptOutcome.SUCCEEDED


@pytest.mark.ci
@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        (
            "job",
            b"echo hi\n",
            "'{}' has no shebang (#!) line; to run it: raftctl run sh {}",
        ),
        (
            "job.py",
            b"#!\nprint()\n",
            "'{}' has no shebang (#!) line; to run it: raftctl run python {}",
        ),
        (
            "job",
            b"#!/no/such/python9 -u\n",
            (
                "'{}' requires the interpreter '/no/such/python9', which is missing on this node; "
                "install it, or change the shebang line"
            ),
        ),
        (
            "job",
            b"#!/no/such/sh\n",
            "'{}' requires the interpreter '/no/such/sh', which is missing on this node; use #!/usr/bin/env sh",
        ),
        (
            "job",
            "#!/bin/sh\n".encode("utf-16"),
            "'{}' is encoded in UTF-16; to convert it: iconv -f UTF-16 -t UTF-8 {} > new",
        ),
        ("job", b"#!/bin/sh\nexit 3\n", "exit status 3"),
        ("job", b"\x7fELF\0", "cannot execute '{}' on this node: Exec format error"),
    ],
)
async def test_the_reason_says_what_is_wrong_with_a_script(
    tmp_path: Path, name: str, content: bytes, reason: str
) -> None:
    script = tmp_path / name
    script.write_bytes(content)
    script.chmod(0o700)
    async with Rig(tmp_path / "node", task_env={"PATH": "/bin"}) as rig:
        end = await rig.run(assignment(1, "shell", str(script)))
        assert (end.outcome, describe_reason(end.reason)) == (
            AttemptOutcome.FAILED,
            reason.replace("{}", str(script)),
        )


def test_the_name_of_a_file_is_not_enough_to_run_it(tmp_path: Path) -> None:
    (tmp_path / "train.py").write_text("print(1)")
    assert describe_exec_error(FileNotFoundError(), ["train.py"], str(tmp_path), "/bin").endswith(
        "; to run it: raftctl run python ./train.py"
    )
    (tmp_path / "job").write_text("#!/bin/sh\n")
    (tmp_path / "job").chmod(0o700)
    assert describe_exec_error(FileNotFoundError(), ["job"], str(tmp_path), "/bin") == (
        "program 'job' not found on this node; for the file in this directory: ./job"
    )


def test_env_may_look_for_an_interpreter_that_does_not_exist(tmp_path: Path) -> None:
    (tmp_path / "job").write_text("#!/usr/bin/env -S python9 -u\n")
    (tmp_path / "job").chmod(0o700)
    assert "requires the interpreter 'python9'" in diagnose_script(["./job"], str(tmp_path), "/bin")


def test_a_shell_needs_only_the_right_line_ends(tmp_path: Path) -> None:
    (tmp_path / "job").write_bytes(b"cd /\r\n")
    assert f"{DOS2UNIX} job" in diagnose_script(["bash", "job"], str(tmp_path), "/bin")
    (tmp_path / "job").write_bytes(b"cd /\n")
    assert diagnose_script(["bash", "job"], str(tmp_path), "/bin") == ""


@pytest.mark.parametrize("argv", [[sys.executable], ["sh"], ["sh", "-c", "exit 1"], ["sh", "."], ["gone"]])
def test_programs_without_a_fault(tmp_path: Path, argv: list[str]) -> None:
    assert diagnose_script(argv, str(tmp_path), "/bin") == ""


def test_missing_program_gets_a_hint_about_aliases(tmp_path: Path) -> None:
    assert "alias" in describe_exec_error(FileNotFoundError(), ["ll"], str(tmp_path), "/bin")
    assert "alias" not in describe_exec_error(FileNotFoundError(), ["./ll"], str(tmp_path), "/bin")
