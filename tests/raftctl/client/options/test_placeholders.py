"""Placeholder validation in job arrays, which must tolerate the braces of other languages."""

from __future__ import annotations

import shlex
from typing import Any

import pytest

from raftctl.client.submission import Submission
from raftctl.client.submit.submitter import build_message
from raftd.errors import InvalidRequest
from raftd.spec.arrays import ArrayRange

# Defines the placeholders {}, {f}, {depth}, {lr} and {n}.
ARRAY = ArrayRange.each({"": ["a.txt"], "f": ["a_R1.fq"], "depth": [3], "lr": [1], "n": [2]})


# One case per word: typos, and the placeholder syntax of GNU parallel, bash, Python and Snakemake.
UNKNOWN_PLACEHOLDERS = r"""
{#} {%} {##} {0#} {0%} {1} out{1}.txt out{2}.txt out.{2} R{2}.fq x_{2} {f}{2} {f}.{2} {2} {2.} {1/.} {-1} {..} {/..}
{+/} {+.} {%.txt} {/a/b} {:-x} {:2:3} {#a} {^^a} {,,} {,} {,,a} {/,/_} {/;/_} {=s/a/b/;=} {1=$_++=} {choose_k}
{f%_R1.fq}.fastq {f%%.*} {f#*/} {f##*/} {f/a/b} {f//a/b} {f/,/_} {f/a,b/c} {f/;/_} {f/=/_} {f:0:3} {f:1} {f^^} {f,,}
{f,} {#f} {!f} {f@Q} {f:-a,b} {f:-$HOME} {f%$ext} {f%${ext}} {f%".fq"} {f:=x} {f=x} {g%.fq} {g,,} {g/;/_} {$f}
{$f%.fq} {0} {:5} {:03d} {depth:03d} {lr:.3f} {n:,} {x:,.2f} {f!r} {f=} {f[0]} {f[:-3]} {f.stem} {n+1} {n*2} {f:{n}}
{"f"} {f.replace('a','b')} {f.split("_")[0]} {basename(f)} {basename({f})} {f|upper} {f,n} {input} {wildcards.sample}
{input[0]} {input:q} {sample,[A-Z]+} {sample,\d+} {sample,.+} {sample,.*} {config['a']} {:} {%:} {^_1.fq.gz} {%^.gz}
{@(.+)_\d$} {@(\d{1,2})} {f@(.+);} {?} {dept} {Depth} {dept.} {depth..} {./} {größe} {next-id} {print_dir} {{sample}}
{{f}} {.ext} {.tar.gz} user@{host} user@{1} ^{word} a\t{word} $dir{word} $dir/{word} $(pwd){word} {f.bak out/f}.bak
{a,{word}} ${x:-{word}}
{f:.fq=.fa} {f=a.txt} {s/a/b/} out/{next}.txt {name:.fq}.fa {split(f)}.fa ${f%.fq}.fastq ${f/a/b} ${f##*/}
"""


# One case per line: placeholders that contain spaces or depend on their context.
COMMANDS_WITH_UNKNOWN_PLACEHOLDERS = r"""
echo {= s/a{2}/b/ =}
echo {= $_ = uc; s/a/b/ =}
echo {=1 s/a/b/; =}
echo { depth }
mv {f} {s/fq/fa/}
mv processed out{2}
align --org R{2}.fq
echo $(pwd) {basename(f)}
echo {Sample Id}
echo {next id}
echo {exit code}
echo '{mass (kg)}'
echo '{f/ /_}'
echo '{f%, *}'
echo '{f: -3}'
echo '{lr: .3f}'
echo '{n: 5d}'
echo '{n + 1}'
echo '{f, n}'
echo '{{ f }}'
echo '{{ f | basename }}'
echo '{ f%.fq }'
awk '{print $1 > "{sample}.txt"}'
curl -d '{"a": {"file": "{f%.fq}"}}'
curl -d '{"rate": {rate}}'
sh -c '{ mv {f} {g}; }'
python -c 'print(f"{name}")'
pdflatex '\input{{file}}'
""".strip().splitlines()


# One case per line: the braces are the syntax of the program that the line runs.
COMMANDS_WITH_OTHER_BRACES = r"""
awk '{print $1}' '{print}' '{ print }' '{n++}' '{++n}' '/a/{next}' 'NR>9{exit}' '{exit 1}' '{print NF}' '{print x}'
awk '{s+=$1} END {print s/NR}' 'BEGIN{FS=OFS=","}' '{a[$1]++}' '{$1=""}1' '/x/{f=1}' '{gsub(/a/,"b")}1' '{n=NF}'
awk '{for(i=1;i<=NF;i++){c[$i]=1}}' '{if ($1>{n}) {print} else {next}}' 'NR==FNR{a[$1];next}' '{printf "%s\n",$2}'
awk '{a[$1]}' '{s/=2}' '{getline line}' '{print "{" $1 "}"}'
jq '{depth: .x}' '{a:.b}' '{name, id}' '{(.k): .v}' '{a: {b: [.c]}}' '{a: $x}' '{all: .}' '{count: length}'
sed -n '/a/{n;p}' '/a/{s/a/b/}' '1{h;d;}' '/a/{s/a/b/g;p}' 's/a\{2,3\}//' '/a/,/b/{/c/d;}' '/a/{:x;N;bx}'
perl -ne '$h{$_}++; END { print for sort { $a <=> $b } keys %h }' '$ENV{HOME}' '$x->{key}' '@{$x}' 'if (1) { my $x }'
awk 'BEGIN{srand()}' '{x=!x}' '{$(NF+1)=1}' '{print>$1}' '{print; exit}' '{next;}' '{getline;print}' "{print \"a\"}"
jq '{name,id:.x}' '{name, n: .x}' '{a:$x}' '{a:true}' '{"a":"}"}'
perl -e 'map { $_*2 } @a' 'while(<>){chomp; print}' 'sort {$a<=>$b}' '++$n; END{say $n}' '{a => 1}'
sed -E 's/ {2}/x/' '/a/{s|a|b|;p}' '$!{N;D}'
find {f} -exec rm {} +
sh -c 'f={f}; mv $f ${f%.fq}.fastq; for n in *; do echo ${n#a}; done'
train '{lr: 1e-3}' '{shift: -1}' '{wd:0.1,eps:0.2}' '{batch-size: 8}' '{net.act: relu}' '{a:{b:null}}' '{$set: {a: 1}}'
Rscript -e 'if (a) { write.csv(x) } else { stop("x") }' '{my.x <- 3}'
node -e 'try { run() } catch (e) { process.exit(1) }' 'xs.map(x => { fs.rmSync(x) })'
perl -ne 'if (/a/) {push @a, $_}' 'BEGIN{undef $/}' 'if ($x) {die "no"}' '{@a=split}'
python -c 'print({"a": 1}.items())'
sed -n '/a/,/b/{//!p}' '/a/,/b/{/b/d}' '/^-{3}/d'
python -c "d = {'a': 1}; s = {1, 2}; e = {k: v for k, v in x}; g = {**d}; h = {x for x in y}; i = {1: 2}"
node -e 'xs.map(x => { console.log(x) })' 'function f() { return 1 }' '{a:1,b:2}'
Rscript -e 'for (i in 1:3) { x <- i }' 'if (a) { cat(i) }' 'pkg:::hidden()'
curl -d '{"depth": {"lr": {lr}}, "f": "{f}"}' '{ "a": [ { } ] }' "{\"a\": 1}" '{lr: {lr}}' '{lr: 0.1}' 'up{job="a"}'
curl -w '%{http_code} %{time_total}'
docker inspect -f '{{.Id}} {{ .State.Pid }} {{json .Config}} {{range .Mounts}}{{.Source}}{{end}}'
kubectl get pod -o 'jsonpath={.items[0].metadata.name}'
git show HEAD@{1} stash@{0} @{u} @{-1} topic@{upstream} 'main@{2 days ago}' v1^{commit}
pdflatex '\def\rate{{lr}}\input{main.tex}' '\frac{a}{b}' '\documentclass[a4]{article}' '{\bf a}'
grep -P 'ab{2}' '[0-9]{3}' '[a-z]{1}' '\d{1}' '^.{4}' '(ab){2}' 'a{1,3}' 'ab{2,}' 'x{,3}' 'CGA{10}' '\d{{n}}' '\p{Lu}'
grep -c '{' {f}
read dept a x y; echo ${HOME} ${1} ${#} ${dept} ${1%.txt} ${x/a/b} ${a[@]} ${x:-${y}} ${x:-{f}}
sh -c 'f() { :; }; { echo a; echo b; } >{f}; a || { ./b && c; }; { /bin/true; }'
echo {a,b} {1..3} {01..10..2} {a..e} {1..{n}} {/usr/bin,/bin} {f}{,.bak} *.{fq,fq.gz} R{1,2} {a,b{c,d}} {*.c,*.h}
""".strip().splitlines()


def command_forms(command: str) -> list[list[str]]:
    """Return a command as argv and as a shell command line."""
    return [shlex.split(command), ["sh", "-c", command]]


@pytest.mark.parametrize(
    "command", [*map(shlex.quote, UNKNOWN_PLACEHOLDERS.split()), *COMMANDS_WITH_UNKNOWN_PLACEHOLDERS]
)
def test_unknown_placeholders_are_rejected_unless_braces_are_literal(command: str) -> None:
    for args in command_forms(command):
        with pytest.raises(InvalidRequest):
            build_message(Submission("shell", args, array=ARRAY))
        assert build_message(Submission("shell", args, array=ARRAY, literal_braces=True)).args == args
        assert build_message(Submission("shell", args)).args == args  # only arrays have placeholders


@pytest.mark.parametrize("command", COMMANDS_WITH_OTHER_BRACES)
def test_other_braces_pass_without_masking_unknown_placeholder(command: str) -> None:
    for args in command_forms(command):
        assert build_message(Submission("shell", args, array=ARRAY)).args == args
        with pytest.raises(InvalidRequest, match=r"\{sample\}"):
            build_message(Submission("shell", [*args, "{sample}"], array=ARRAY))


@pytest.mark.parametrize("field", ["outputs", "inputs", "stdout", "stderr", "name"])
def test_every_field_with_placeholders_is_validated(field: str) -> None:
    fields: dict[str, Any] = {field: "t1:{sample}"}
    with pytest.raises(InvalidRequest) as exc_info:
        build_message(Submission("shell", ["true"], array=ARRAY, **fields))
    assert "{depth}" in exc_info.value.hint  # the hint lists the defined placeholders
    assert exc_info.value.parameter == "literal_braces"


def test_modifier_requires_defined_parameter() -> None:
    """The modifier `.` strips the extension. `{.}` applies it to the unnamed parameter, which this array lacks."""
    array = ArrayRange.each({"file": ["a.txt"]})
    assert build_message(Submission("shell", ("{file.}",), array=array)).args == ["{file.}"]
    with pytest.raises(InvalidRequest):
        build_message(Submission("shell", ("{file}", "{.}"), array=array))


@pytest.mark.parametrize("separator", [":::", "::::", ":::+", "::::+"])
def test_gnu_parallel_separator_is_rejected_without_parallel(separator: str) -> None:
    for args in command_forms(f"./parallel.sh --parallel {separator} parallel b"):
        with pytest.raises(InvalidRequest, match=":::"):
            build_message(Submission("shell", args))
        build_message(Submission("shell", args, literal_braces=True))


@pytest.mark.parametrize("separator", [":::", "::::", ":::+", "::::+"])
def test_gnu_parallel_separator_is_accepted_with_parallel_or_in_quotes(separator: str) -> None:
    for command in ("parallel gzip %s a", "nice /bin/parallel gzip %s a", "echo 'a %s b'"):
        for args in command_forms(command % separator):
            build_message(Submission("shell", args))
