"""A job array rejects variables that appear to vary between its tasks, but are never set.

raftctl substitutes placeholders such as ``{f}``, but does not set ``$f``. A command like ``mv {f} $f.new`` would
therefore move every file to ``.new``.
"""

from __future__ import annotations

import shlex
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from raftctl.client.calls.requests import encode_submissions
from raftctl.client.program.runtime_env import RuntimeEnvPacker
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
echo >out_$SLURM_ARRAY_JOB_ID
echo $((SLURM_ARRAY_TASK_STEP - 1))
echo ${SLURM_ARRAY_JOB_ID:-0} -n $SLURM_ARRAY_JOB_ID
train --seed '$SLURM_ARRAY_TASK_ID'
i=$((i + 1))
""".strip().splitlines()


@pytest.mark.parametrize("line", UNSET)
def test_unset_variable_is_rejected(line: str) -> None:
    assert not is_accepted("sh", "-c", line)

    # The check applies only to arrays that use placeholders.
    assert is_accepted("sh", "-c", line, literal_braces=True)
    assert is_accepted("sh", "-c", line, array=None)


# Each line sets such a variable, provides a default, or only appears to read one.
SET_OR_UNRELATED = r"""
echo $FOO ${F_1} $F $1 $$f f$ $(({i} + 1)) ${NAMES[{i}]} $SLURM_JOB_ID SLURM_ARRAY_TASK_ID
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
echo ${SLURM_ARRAY_JOB_ID:-{i}} $((${SLURM_ARRAY_TASK_STEP-0} + 1))
: ${SLURM_ARRAY_JOB_ID:={i}}; echo $SLURM_ARRAY_JOB_ID
SLURM_ARRAY_JOB_ID=${SLURM_ARRAY_JOB_ID:-$1}; echo $SLURM_ARRAY_JOB_ID
if [ -n "$SLURM_ARRAY_JOB_ID" ]; then x=$SLURM_ARRAY_JOB_ID; else x=$1; fi
python -c 'print(os.getenv("SLURM_ARRAY_JOB_ID", 0))'
echo $SLURM_ARRAY_TASK_ID $SLURM_ARRAY_TASK_MIN $((SLURM_ARRAY_TASK_MAX / SLURM_ARRAY_TASK_COUNT))
sh -c 'echo $SLURM_ARRAY_TASK_ID'; trap 'rm $SLURM_ARRAY_TASK_ID' EXIT
python -c 'print(os.environ["SLURM_ARRAY_TASK_ID"])'
""".strip().splitlines()


@pytest.mark.parametrize("line", SET_OR_UNRELATED)
def test_other_variables_pass_without_masking_unset_variable(line: str) -> None:
    assert is_accepted("sh", "-c", line)
    # The parser must not have given up: it still finds an unset variable on the next line.
    assert not is_accepted("sh", "-c", f"{line}\necho $SLURM_ARRAY_TASK_STEP")


@pytest.mark.parametrize(
    "argument", ["$f.new", "f=$f", "it's ${f}", "$SLURM_ARRAY_TASK_ID", "${SLURM_ARRAY_TASK_MAX:-0}"]
)
def test_variable_is_rejected_where_no_shell_expands_it(argument: str) -> None:
    assert not is_accepted("mv", "{f}", argument)
    assert not is_accepted("env", "f={f}", "true", stdout=argument)


@pytest.mark.parametrize(
    "script", ["$d", "1d;$d", "2,$d", "/x/,$p", "-e$p", "$a end", "$s/,$//", "${p;q}", "$r footer"]
)
def test_last_line_address_in_sed_is_not_a_variable(script: str) -> None:
    array = ArrayRange.each({name: ["x"] for name in "dpasr"})
    assert is_accepted("sed", script, "{d}", array=array)
    assert is_accepted("sh", "-c", f"cat {{d}} | sed '{script}'", array=array)


@pytest.mark.parametrize("line", ["sed 's/x/$d/' {d}", "sed 1d '$d.txt'", "sed 1d '$f'", "mv {d} '$d'"])
def test_parameter_that_is_not_a_sed_address_is_rejected(line: str) -> None:
    assert not is_accepted(*shlex.split(line), array=ArrayRange.each({"d": ["x"], "f": ["x"]}))


def test_parameter_must_be_set_explicitly(monkeypatch: pytest.MonkeyPatch) -> None:
    """A variable in the submitter's environment counts as set only if `inherit_env` matches it."""
    monkeypatch.setenv("SLURM_ARRAY_JOB_ID", "7")
    monkeypatch.setenv("f", "x")
    args = "sh", "-c", "echo $f $SLURM_ARRAY_JOB_ID"
    assert not is_accepted(*args, env={"f": "x"})
    assert not is_accepted(*args, inherit_env=["SLURM_*"])
    assert is_accepted(*args, env={"f": "x"}, inherit_env=["SLURM_*"])
    assert not is_accepted("echo", "$SLURM_ARRAY_TASK_ID", inherit_env=["SLURM_*"])


# Each line reads a lower-case variable that nothing sets. The array has no named parameter.
UNSET_LOWER_CASE = r"""
bash +e -c 'mv {} $g.new'
mv {} $f.new
mv {} $(basename $f .fq).new
mv {} "${file%.fq}.new"
mv {} $outDir/x
f={}; mv $f $f_R1.fq
f=$(basename $f); mv {} $f.new
f={} mv {} $f.new
f={}; sh -c 'mv {} $f.new'
echo ${f:-x}; mv {} $f.new
echo $((seed + 1)) ${names[0]}
names=(a b); echo ${names[n]}
echo $(( $(wc -l <$f) / 4 ))
find . -name source -exec mv {} $f.new ';'
echo '. $x'; mv {} $f.new
trap 'rm -r $tmp/' EXIT
sort -n $f >{}
""".strip().splitlines()

LINES = ArrayRange.each(["a.fq"])


@pytest.mark.parametrize("line", UNSET_LOWER_CASE)
def test_unset_lower_case_variable_is_rejected(line: str) -> None:
    assert not is_accepted("sh", "-c", line, array=LINES)
    assert not is_accepted("nice", "bash", "-ec", line, array=LINES)

    assert is_accepted("sh", "-c", line, array=LINES, literal_braces=True)
    assert is_accepted("sh", "-c", line, array=None)


# Each line sets its lower-case variables, gives them a default, or passes them to another language.
SET_LOWER_CASE = r"""
echo $HOME $Name $_ $1 ${x:-a} ${x-} ${y:+--flag $y} ${z:=1} $z
x=$(cat {}) 2>/dev/null; echo $x
while getopts ab: opt; do echo $opt; done
mapfile -t rows <{}; command read -ra cells; echo ${rows[0]} ${#cells[@]}
for x in a b; do all="$all $x"; done; echo $all
for x in a b; do csv="$csv,$x" joined=${joined}$x; dirs=$dirs:$x; done; echo $csv $joined $dirs
cp {} "${outdir:?}/"
if [ -n "${v:-}" ]; then echo $v; fi
g(){ x=1; }; g; echo $x
declare -A ids=([a]=1); echo ${ids[a]}
for x in a b; do n=$((n + 1)); ((m++)); ((sum += n)); let k++; done; echo $n $m $sum $k
echo $(( $(wc -l <{}) / 4 + `nproc --all` + 16#ff + 0x1f ))
x={}; echo $(( ${x%.txt} + ${y:-1} ))
for key value in a 1; do echo $key $value $pipestatus; done
python -c "print(2 * ((a + b)))"
awk '{print $col}' {} | perl -ne 'print $x' | jq '$x' | ssh host 'echo $x'
env x=1 sh -c 'echo $x'
""".strip().splitlines()


@pytest.mark.parametrize("line", [*SET_LOWER_CASE, "cat <<\\END\n$x\nEND"])
def test_other_lower_case_variables_pass_without_masking_unset_one(line: str) -> None:
    assert is_accepted("sh", "-c", line, array=LINES)
    assert not is_accepted("sh", "-c", f"{line}\necho $unset", array=LINES)


@pytest.mark.parametrize("setup", [". ./env.sh", "source env.sh", 'eval "$(tool)"', "export $(cat .env)"])
def test_sourced_code_may_set_any_variable_except_parameters(setup: str) -> None:
    assert is_accepted("sh", "-c", f"{setup} && echo $data && sh -c 'echo $data'")
    assert not is_accepted("sh", "-c", f"{setup} && echo $f")


def test_exported_lower_case_variable_counts_only_if_tasks_inherit_it(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setenv("data", "/srv")
    args = "sh", "-c", "rm -r $data/{}"
    submissions = [
        Submission("shell", args, array="1-2"),
        Submission("shell", args, array="1-2", inherit_env=["data"]),
        Submission("shell", args, array="1-2", env={"data": "/mnt"}),
    ]
    _, local_errors, _ = encode_submissions(submissions, RuntimeEnvPacker(tmp_path, ""))
    _, remote_errors, _ = encode_submissions(submissions, RuntimeEnvPacker(None, ""))
    assert not local_errors
    assert list(remote_errors) == [0]


def test_scripts_are_not_searched(tmp_path: Path) -> None:
    (tmp_path / "job.sh").write_text("echo $SLURM_ARRAY_JOB_ID $SLURM_ARRAY_TASK_ID $f $unset")
    assert is_accepted("sh", "job.sh", cwd=tmp_path)


@pytest.mark.ci
@settings(max_examples=100 * EFFORT)
@given(st.lists(st.sampled_from([*"$f'\"`\\(){}[]#=;\n\0 ", "$f", "$(", "<<f", "sh -c ", "for ", "$(("])))
def test_malformed_shell_code_does_not_crash_validation(tokens: list[str]) -> None:
    with suppress(InvalidRequest):
        encode_submission(Submission("shell", ["sh", "-c", "".join(tokens)], array=ARRAY))
