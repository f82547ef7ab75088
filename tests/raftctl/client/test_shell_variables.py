"""A job array rejects variables that appear to vary between its tasks, but are never set.

raftctl substitutes placeholders such as ``{f}``, but sets neither ``$f`` nor Slurm's array variables. A command like
``mv {f} $f.new`` would therefore move every file to ``.new``.
"""

from __future__ import annotations

import os
import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.client.submission import Submission
from raftctl.client.wire import encode_submission
from raftd.errors import InvalidRequest
from raftd.spec.arrays import ArrayRange
from tests.support import EFFORT

# The array parameters are f, i and a. Their values do not matter.
ARRAY = ArrayRange.each({"f": ["a.fq"], "i": [1], "a": [1]})


def is_accepted(*args: str, **fields: Any) -> bool:
    """Return whether this command passes validation, by default as a job array over `ARRAY`."""
    try:
        encode_submission(Submission("shell", args, **{"array": ARRAY, **fields}))
    except InvalidRequest:
        return False
    return True


# Each line reads a variable that nothing sets, named like an array parameter or a Slurm array variable.
UNSET = r"""
mv {f} $f.new
mv {f} "${f}.new"
mv {f} '$f.new'
mv {f} "it's $(basename "$f")"
mv {f} `basename $f`
echo ${#f}
echo $f{i}
echo ${f:0:3}
echo ${f:-x}
echo ${x:-$f}
echo ${x%% #*} a#$f
echo \\$f
echo $((i+1))
echo "$(( (1 + (2)) * $i ))"
echo ${names[i]}
if ((i == 1)); then :; fi
echo f={f} >$f.txt
echo read f; find . -type f -name $f
train --f={f} f=$f
train --f={f} --out '$f.txt'
f={f} mv {f} $f.new
env f={f} mv {f} $f.new
f=$(basename $f); echo $f
export f; echo $f
ff={f}; echo $f # f=1
for x in f g; do echo $f; done
f={f}; sh -c 'echo $f'
sh -c 'f={f}'; echo $f
env A=1 /bin/bash -o pipefail -lc "echo \$f"
ssh host 'echo $f'
awk '{print $i}' {f}
perl -e 'rename "{f}", "$f.new"'
echo >out_$SLURM_ARRAY_TASK_ID
echo ${SLURM_ARRAY_JOB_ID}
echo $((SLURM_ARRAY_TASK_COUNT - 1))
echo ${SLURM_ARRAY_TASK_ID:-0} -n $SLURM_ARRAY_TASK_ID
python -c 'print(os.getenv("SLURM_ARRAY_TASK_ID"))'
""".strip().splitlines()


@pytest.mark.parametrize("line", UNSET)
def test_unset_variable_is_rejected(line: str) -> None:
    assert not is_accepted("sh", "-c", line)

    # The check applies only to arrays that use placeholders.
    assert is_accepted("sh", "-c", line, literal_braces=True)
    assert is_accepted("sh", "-c", line, array=None)


# Each line sets such a variable, provides a default, or only appears to read one.
SET_OR_UNRELATED = r"""
echo $foo ${f_1} $F $1 $$f f$ $(({i} + 1)) ${names[{i}]} $SLURM_JOB_ID SLURM_ARRAY_TASK_ID
echo \$f "\$f" # it's not $f
sh -c 'echo \$f'
f={f}; f=$(basename $f); mv $f ${f%.fq}
x="a b" f={f} && echo "$(basename $f)"
f=$(basename {f}) i=`echo $f`; echo $f $i
f=({f} b); echo ${f[0]}
if true; then f={f}; fi; echo $f
case {i} in 1) f=a;; esac; echo $f
for f in {f}/*; do echo $f; done
for ((i=0; i<{i}; i++)); do echo $i; done
cat {f} | while IFS=, read -r i f; do echo $i $f; done
printf -v i %03d {i}; echo $i
g() { local f=$1; echo $f; }; g {f}
function g { f=$1; echo $f; }; g {f}
trap 'rm $f' EXIT; f={f}
export f={f}; sh -c 'echo $f'
f={f}; export f; sh -c 'echo $f'
set -a; f={f}; sh -c 'echo $f'
f={f}; sh -c "echo $f"
f={f} sh -c 'echo $f'
env f={f} bash -lc 'echo $f'
ssh host 'for f in *; do echo $f; done'
train f={f} 'dir=out/${f}'
awk -vi={i} '{print $i}'
awk '{for (i = 1; i <= NF; i++) print $i}'
awk '{for (i in columns) print $i}'
perl -e 'my ($f, $i) = @ARGV; print $f, $i'
perl -e 'for $f (sort { $a <=> $b } @ARGV) { print $f, $i++; }'
jq --arg f {f} '.[] as $i | $i + $f'
Rscript -e 'print(table$f)'
echo ${SLURM_ARRAY_TASK_ID:-{i}} $((${SLURM_ARRAY_TASK_MIN-0} + 1))
: ${SLURM_ARRAY_TASK_ID:={i}}; echo $SLURM_ARRAY_TASK_ID
SLURM_ARRAY_TASK_ID=${SLURM_ARRAY_TASK_ID:-$1}; echo $SLURM_ARRAY_TASK_ID
if [ -n "$SLURM_ARRAY_TASK_ID" ]; then x=$SLURM_ARRAY_TASK_ID; else x=$1; fi
python -c 'print(os.getenv("SLURM_ARRAY_TASK_ID", 0))'
""".strip().splitlines()


@pytest.mark.parametrize("line", SET_OR_UNRELATED)
def test_other_variables_pass_without_masking_unset_variable(line: str) -> None:
    assert is_accepted("sh", "-c", line)
    # The parser must not have given up: it still finds an unset variable on the next line.
    assert not is_accepted("sh", "-c", f"{line}\necho $SLURM_ARRAY_TASK_MAX")


@pytest.mark.parametrize("argument", ["$f.new", "f=$f", "it's ${f}", "$SLURM_ARRAY_TASK_ID"])
def test_variable_is_rejected_where_no_shell_expands_it(argument: str) -> None:
    assert not is_accepted("mv", "{f}", argument)
    assert not is_accepted("env", "f={f}", "true", stdout=argument)


def test_only_explicit_environment_counts(monkeypatch: pytest.MonkeyPatch) -> None:
    """A variable in the submitter's environment counts as set only if `inherit_env` matches it."""
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "7")
    args = "sh", "-c", "echo $f $SLURM_ARRAY_JOB_ID"
    assert not is_accepted(*args, env={"f": "x"})
    assert is_accepted(*args, env={"f": "x"}, inherit_env=["SLURM_*"])
    assert not is_accepted("echo", "$SLURM_ARRAY_TASK_ID", inherit_env=["SLURM_*"])


@pytest.fixture
def scripts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """Return a directory of scripts. Its ``bin`` is on PATH."""
    (tmp_path / "bin").mkdir()
    monkeypatch.setenv("PATH", str(tmp_path / "bin"), prepend=os.pathsep)
    os.mkfifo(tmp_path / "pipe")
    for name, text in {
        # These read the Slurm variable. outer.sh does so through job.py, and also calls itself.
        "job.sh": "# don't edit\necho >out_$SLURM_ARRAY_TASK_ID",
        "bin/job": "#!/usr/bin/env bash\necho ${SLURM_ARRAY_TASK_ID}",
        "job.py": "index = os.environ.get('SLURM_ARRAY_TASK_ID')",
        "outer.sh": "sh outer.sh\npython job.py",
        # These mention it only in comments and docstrings.
        "ported.sh": "cat <<END\nit's\nEND\n# was $SLURM_ARRAY_TASK_ID, isn't now\necho $f",
        "ported.py": '"""Replaces $SLURM_ARRAY_TASK_ID."""\n# os.environ["SLURM_ARRAY_TASK_ID"]',
    }.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o755)
    return tmp_path


@pytest.mark.parametrize(
    "line",
    [
        "./job.sh {}",
        "job",
        "bash -eo pipefail job.sh",
        "env A=1 timeout 5 ./job.sh",
        "uv run python3 -u job.py",
        "uv run job.py",
        "conda run -n lab ./job.sh",
        "apptainer exec lab.sif ./job.sh",
        "sh outer.sh",
        "sh -c '. ./job.sh'",
        "sh -c 'cd bin && ./job'",
        "sh -c 'SLURM_ARRAY_TASK_ID={}; ./job.sh'",  # set, but not exported
    ],
)
def test_slurm_variable_in_a_script_must_be_set(scripts: Path, line: str) -> None:
    for args in shlex.split(line), ["sh", "-c", line]:
        assert not is_accepted(*args, cwd=scripts)
        assert is_accepted("env", "SLURM_ARRAY_TASK_ID={}", *args, cwd=scripts)


@pytest.mark.parametrize(
    "line",
    [
        "wc ./job.sh",  # not executed
        "sh ported.sh job.sh",  # job.sh is only an argument
        "python ported.py",
        "sh missing.sh",
        "sh pipe",  # reading a FIFO would block
        "SLURM_ARRAY_TASK_ID={}; . ./job.sh",  # a sourced script sees unexported variables
    ],
)
def test_other_scripts_are_accepted(scripts: Path, line: str) -> None:
    assert is_accepted("sh", "-c", line, cwd=scripts)


@pytest.mark.ci
@settings(max_examples=100 * EFFORT)
@given(st.lists(st.sampled_from([*"$f'\"`\\(){}[]#=;\n\0 ", "$f", "$(", "<<f", "sh -c ", "for ", "cd "])))
def test_malformed_shell_code_does_not_crash_validation(tokens: list[str]) -> None:
    with suppress(InvalidRequest):
        encode_submission(Submission("shell", ["sh", "-c", "".join(tokens)], array=ARRAY))
