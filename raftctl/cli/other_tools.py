"""Command lines of other tools, and how to say the same to ``raftctl``.

People type what they know from Slurm, docker, kubectl, HyperQueue, make, nohup and GNU parallel. `translations` returns
the command lines that they may mean. Not all of them are valid: `raftctl.cli.suggestions` shows only those that are.
"""

from __future__ import annotations

import contextlib
import itertools
import os
import re
import shlex
import shutil
from collections.abc import Mapping, Sequence
from typing import Any

_TOOLS = ("docker", "podman", "kubectl", "hq", "slurm")
"""Names of tools that people leave in front of a command: ``raftctl docker ps``."""

_SUBMIT_PROGRAM = "submit shell --"
_COMMANDS = {
    # Slurm
    "sbatch": _SUBMIT_PROGRAM,
    "salloc": "run",
    "sacct": "task list",
    "scontrol show job": "task info",
    "scontrol show node": "node info",
    "scontrol show nodes": "node list",
    # docker
    "run -d": _SUBMIT_PROGRAM,
    "run --detach": _SUBMIT_PROGRAM,
    "container ls": "task list",
    "compose up": "cluster up",
    "compose down": "cluster down",
    "stats": "status --watch",
    "attach": "logs -f",
    "info": "status",
    # kubectl
    "apply": "submit",
    "create -f": "submit --file",
    "get events": "events",
    "get pods -w": "status --watch",
    "cluster-info": "status",
    "top nodes": "node list",
    # HyperQueue
    "server start": "cluster up",
    "server stop": "cluster stop",
    "server info": "status",
    "worker start": "node add --worker",
    "worker list": "node list",
    "worker stop": "node stop",
    "job cat": "logs",
    "job progress": "job wait",
    "job submit": "submit",
    # The shell
    "nohup": _SUBMIT_PROGRAM,
    "bsub": _SUBMIT_PROGRAM,
    "qsub": _SUBMIT_PROGRAM,
    "qstat": "task list",
    "qdel": "task cancel",
    "exec": "run",
    "start-task": "run",
    "time": "run",
    # Words for the whole cluster
    "create": "cluster up",
    "init": "cluster up",
    "destroy": "cluster down",
    "ls": "task list",
    "ps aux": "task list",
    "ps -ef": "task list",
    "queue": "task list",
    "history": "task list",
}
"""The first words of a command line, and the words that replace them. The longest entry that fits is used."""

_MEMORY_OPTIONS = ("--mem", "--memory")
_TASK_OPTIONS = {
    **dict.fromkeys(
        ("-c {}", "--cpus-per-task {}", "-n {}", "--ntasks {}", "--cpus {}", "-j {}", "--jobs {}"),
        "--slots {}",
    ),
    **dict.fromkeys(("-J {}", "--job-name {}"), "--name {}"),
    **dict.fromkeys(("--gpus {}", "--gres {}", "-G {}"), "--require gpu=yes"),
    **dict.fromkeys(("--chdir {}", "-D {}", "--workdir {}", "-w {}"), "--cwd {}"),
    **dict.fromkeys(("--time {}", "--time-limit {}", "-t {}"), "--run-timeout {}"),
    **{f"{name} {{}}": "" for name in (*_MEMORY_OPTIONS, "-m")},
    **dict.fromkeys(("-d", "--detach", "--rm", "-i", "-it", "-ti", "--pty"), ""),
    # A task runs on one node, there are no partitions and no containers, and --wrap is followed by the program.
    **dict.fromkeys(("-N {}", "--nodes {}", "-p {}", "--partition {}", "--volume {}", "--wrap {}"), ""),
    "-a {}": "--array {}",
    "--dependency {}": "--after {}",
    "-e {}": "--env {}",
    "-f {}": "--file {}",
}
_LIST_OPTIONS = {
    **dict.fromkeys(("-a", "--all", "-A", "--me", "-l", "-N", "-u {}", "--user {}"), ""),
    **dict.fromkeys(("-n {}", "--tail {}"), "--limit {}"),
    **dict.fromkeys(("-t {}", "--states {}"), "--state {}"),
    "-j {}": "--job {}",
    "--failed": "--state failed",
}
_OPTIONS: Mapping[str, Mapping[str, str]] = {
    "submit": _TASK_OPTIONS,
    "run": _TASK_OPTIONS,
    "task list": _LIST_OPTIONS,
    "job list": _LIST_OPTIONS,
    "node list": _LIST_OPTIONS,
    "task cancel": {
        **dict.fromkeys(("--all", "-a"), "all"),
        **dict.fromkeys(("-u {}", "--user {}", "--me"), "--mine"),
        **dict.fromkeys(("-f", "--force", "-9", "-s {}", "--signal {}"), ""),
    },
    "node drain": dict.fromkeys(("--ignore-daemonsets", "--delete-emptydir-data", "--force"), ""),
    "cluster up": {**dict.fromkeys(("-d", "--detach"), ""), "-j {}": "--slots {}", "--cpus {}": "--slots {}"},
}
"""For commands of ``raftctl``: options of other tools, and what replaces them. ``{}`` stands for the value."""

_VALUE_COUNTS = ("-n", "-L", "--max-args")
"""The options of xargs that say how many values each program gets."""
_FOR_EACH_OPTIONS = {
    **dict.fromkeys(("-j {}", "--jobs {}", "-P {}", "--max-procs {}"), "--at-once {}"),
    **dict.fromkeys(("-a {}", "--arg-file {}"), "--each-line {}"),
    **dict.fromkeys(
        ("-I {}", *(f"{name} {{}}" for name in _VALUE_COUNTS)), ""
    ),  # each task gets one value, in the place of {}
    **dict.fromkeys(("-r", "--no-run-if-empty", "--bar", "--eta", "--progress"), ""),
    "--halt {}": "--max-failures {}",
}
"""The options of GNU parallel and xargs. Some have another meaning in Slurm."""

_SLURM_TIME = r"(?a)(?:(\d+)-)?(\d+)(?::(\d+))?(?::(\d+))?"
_PLACE = r"\{\d*[./]*\}"
_SOURCES = (":::", "::::")
"""In GNU parallel, values follow the first of these words, and files with values follow the second."""

_NODE = r"[nw]\d+|leader"
_WORK = r"[tj]\d+|last"
_IMAGE = r"[\w./-]+:[\w.-]+"
"""Matches the name of an image that stands in front of the program in ``docker run``."""

_ASSIGNMENT = r"[A-Za-z_]\w*="
_SHELL_SYNTAX = r"[|&;<>$`*?~\n]|^\w+="
"""Finds text that only a shell understands, such as a pipe."""


def translations(words: Sequence[str]) -> list[list[str]]:
    """Return what a user of another tool may mean by these words; nothing if they are unknown.

    If several command lines are returned, they have the wanted effect together, in this order.
    """
    before, typed = _split_global_options(words)
    return [[*before, *meant] for meant in _translations(typed)]


def note_for_suggestion(words: Sequence[str], suggestion: str) -> str:
    """Return a note if the suggested command ignores something that the user has asked for; otherwise nothing."""
    suggested = _split(suggestion)
    if not {"run", "submit"} & {*suggested} or not translations(words):
        return ""
    if any(word.partition("=")[0] in _MEMORY_OPTIONS and word not in suggested for word in words):
        return "a task cannot reserve memory; with more --slots, fewer other tasks run on its node"
    if "sbatch" in words and any(b"\n#SBATCH" in _beginning(word) for word in words):
        return "lines with #SBATCH are ignored; give their options on the command line"
    return ""


def _translations(words: list[str]) -> list[list[str]]:
    from raftctl.cli.root import SHORT_FORMS

    if words[:1] and words[0] in _TOOLS:
        del words[0]
    if words[:1] == ["exec"] and len(words) > 2 and re.fullmatch(_NODE, words[1]):
        return _on_node(words[1], words[2:])
    if words[:1] in (["parallel"], ["xargs"]) or (
        words[:1] == ["run"] and any(one in _SOURCES for one in words)
    ):
        return _for_each_value(words[1:])
    if words[:3] == ["scontrol", "show", "job"] and re.fullmatch(r"j\d+", " ".join(words[3:])):
        return [["job", "info", words[3]]]
    if words[:2] == ["job", "cat"] and words[-1] in ("stdout", "stderr"):  # `logs` prints both
        del words[-1]
    if words[:2] in (["run", "-w"], ["srun", "-w"]) and len(words) > 3 and re.fullmatch(_NODE, words[2]):
        return _on_node(words[2], words[3:])
    if words[:1] == ["exec"] and (ids := [word for word in words if re.fullmatch(_WORK, word)]):
        return [["logs", "-f", ids[0]]]  # a task is not a container, so no other program can be started in it
    if words[:1] == ["-j"]:  # make -j 4
        words = ["run", *words]
    for length in (3, 2, 1):
        if meant := _COMMANDS.get(" ".join(words[:length])):
            rest = words[length:]
            if meant == _SUBMIT_PROGRAM:
                return [with_own_options(["submit", *rest], runs_program=True)]
            return [with_own_options([*meant.split(), *rest])]
    expanded = [*SHORT_FORMS.get(words[0], words[:1]), *words[1:]] if words else []
    changed = with_own_options(expanded)
    return [changed] if changed != expanded else []


def _on_node(node: str, program: Sequence[str]) -> list[list[str]]:
    """Return two commands that run a program on a certain node: one labels the node, the other requires that label."""
    label = f"only={node}"
    return [["node", "label", node, label], ["run", "--require", label, *program]]


def _for_each_value(words: list[str]) -> list[list[str]]:
    """Return the command that means the same as ``parallel gzip ::: a b`` or ``xargs gzip``, if there is one."""
    options, words = _split_options(words, "run", only_leading=True, for_each=True)
    starts = [at for at, word in enumerate(words) if word in _SOURCES]
    program = words[: starts[0]] if starts else words
    # The place of each list of values in the program, and the options that give these values.
    places: list[str] = []
    sources: list[str] = []
    for number, (start, end) in enumerate(itertools.pairwise([*starts, len(words)]), 1):
        name = "" if words[start] == "::::" else "value" if len(starts) == 1 else f"value{number}"
        values = words[start + 1 : end]
        if "--each-line" in options or (not name and ("{}" in places or len(values) != 1)):
            return []  # raftctl reads only one file of values, and the place of the file of -a is unknown
        sources += ["--each", f"{name}={','.join(values)}"] if name else ["--each-line", *values]
        places.append(f"{{{name}}}")
    if not starts:
        places, sources = ["{}"], [] if "--each-line" in options else ["--each-line", "-"]
    if not any(re.search(_PLACE, word) for word in program):
        is_line = len(program) == 1 and " " in program[0]  # a command line in quotes
        program = [f"{program[0]} {{}}"] if is_line else [*program, "{}"]
    # In GNU parallel, {2} is the value of the second list, and {} stands for all values.
    by_text = {
        f"{{{at}{part}}}": " ".join(f"{place[:-1]}{part}}}" for place in meant)
        for at, meant in [("", places), *((at, [place]) for at, place in enumerate(places, 1))]
        for part in ("", ".", "/", "//", "/.")
    }
    filled: list[str] = []
    for word in program:
        filled += places if word == "{}" else [re.sub(_PLACE, lambda at: by_text.get(at[0], at[0]), word)]
    return [["run", *sources, *options, "--", *filled]]


def _slurm_duration(text: str) -> str:
    """Return a time limit of Slurm, such as ``10`` (minutes), ``01:30:00`` or ``2-12``, as a duration of raftctl."""
    found = re.fullmatch(_SLURM_TIME, text)
    if found is None:
        return text
    # Slurm reads 1:30 as minutes and seconds, but 1:30:00 and 2-1:30 have hours.
    units = "dhms" if found[1] or found[4] else "dmss"
    parts = zip(found.groups(), units, strict=True)
    return "".join(f"{int(number)}{unit}" for number, unit in parts if number and int(number)) or "0"


def _split_global_options(words: Sequence[str]) -> tuple[list[str], list[str]]:
    """Return the global options in front of the command, and the other words."""
    takes_value = option_values("")
    at = 0
    while at < len(words) and (name := words[at].partition("=")[0]) in takes_value:
        at += 2 if takes_value[name] and "=" not in words[at] else 1
    return list(words[:at]), list(words[at:])


def is_assignment(word: str) -> bool:
    """Return whether a shell would set a variable, as in ``SEED=1 python train.py``."""
    return re.match(_ASSIGNMENT, word) is not None


def is_command_line(word: str) -> bool:
    """Return whether a word is a program with its arguments, because the user has put all of it into quotes."""
    return any(map(str.isspace, word)) and not os.path.exists(word) and bool(as_program([word]))


def as_program(words: Sequence[str]) -> list[str]:
    """Return how to run a program: ``python train.py`` if `words` are ``train.py``, or if they are one quoted word.

    Return an empty list if this machine has no such program.
    """
    first, *arguments = words or [""]
    if any(character.isspace() for character in first) and not os.path.isfile(first):
        line = " ".join(words)
        if re.search(_SHELL_SYNTAX, line):
            return ["sh", "-c", line]
        split = _split(line)  # it does not split at a no-break space, for example
        return [] if split == list(words) else as_program(split)
    if first.endswith(".py"):
        return ["python", first, *arguments]
    if first and shutil.which(first):
        return list(words)
    if os.path.isfile(first) and os.access(first, os.X_OK):
        return [f"./{first}", *arguments]
    if first.endswith(".sh"):
        return ["bash" if _is_for_bash(first) else "sh", first, *arguments]
    return []


def _is_for_bash(path: str) -> bool:
    """Return whether the first line of a script names bash. False if it cannot be read."""
    return re.match(rb"#!.*\bbash\b", _beginning(path)) is not None


def _beginning(path: str) -> bytes:
    """Return the first 4 KiB of a script; nothing if it is not a regular file or cannot be read."""
    with contextlib.suppress(OSError):
        if os.path.isfile(path):  # opening a named pipe would block
            with open(path, "rb") as script:
                return script.read(4096)
    return b""


def _split(line: str) -> list[str]:
    try:
        return shlex.split(line)
    except ValueError:  # a quote is missing
        return []


def with_own_options(words: Sequence[str], *, runs_program: bool = False) -> list[str]:
    """Replace options of other tools in a command line of ``raftctl``, and complete the program that it runs.

    Args:
        runs_program: whether the words after the options of ``submit`` are a program, although no kind is named.
    """
    path = next((path for path in _OPTIONS if list(words[: path.count(" ") + 1]) == path.split()), "")
    if not path:
        return list(words)
    start = path.count(" ") + 1
    options, arguments = _split_options(words[start:], path, only_leading=runs_program or path == "run")
    if path == "submit" and arguments[:1] == ["shell"]:
        runs_program = True
        del arguments[0]
    elif path == "submit" and arguments and not runs_program and not _is_kind(arguments):
        runs_program = True
        if arguments[1:2] == ["--"]:
            del arguments[1]
        if {*options} <= {"--wait", "--follow"}:
            path, options = "run", []
    if path != "run" and not runs_program:
        return [*words[:start], *options, *arguments]
    program = arguments[1:] if arguments[:1] == ["--"] else arguments
    while program and is_assignment(program[0]):
        options += ["--env", program.pop(0)]
    return [
        *(["run", *options] if path == "run" else ["submit", *options, "shell", "--"]),
        *_completed(program),
    ]


def _completed(program: list[str]) -> list[str]:
    program = program[1:] if len(program) > 1 and re.fullmatch(_IMAGE, program[0]) else program
    return as_program(program) or program


def _split_options(
    words: Sequence[str], path: str, *, only_leading: bool, for_each: bool = False
) -> tuple[list[str], list[str]]:
    """Return the options of a command, translated, and its other words.

    Args:
        only_leading: whether everything after the first argument belongs to a program.
        for_each: whether the options are those of GNU parallel or xargs.
    """
    known = option_values(path)
    table = dict(_OPTIONS[path])
    if for_each:
        table = dict(_FOR_EACH_OPTIONS)
    elif any(word.startswith(("--each", "--array")) for word in words):
        table = {**_FOR_EACH_OPTIONS, **table, **dict.fromkeys(("-j {}", "--jobs {}"), "--at-once {}")}
    foreign = {name.removesuffix(" {}"): (name.endswith("{}"), own) for name, own in table.items()}
    options: list[str] = []
    arguments: list[str] = []
    left = list(words)
    while left:
        word = left.pop(0)
        name, equals, value = word.partition("=") if word.startswith("--") else (word, "", "")
        if re.fullmatch(r"-[a-zA-Z]\d+|-I.+", word):  # for example -j4
            name, equals, value = word[:2], "=", word[2:]
        if word == "--" or (only_leading and not word.startswith("-")):
            return options, [*arguments, word, *left]
        if not word.startswith("-"):
            arguments.append(word)
            continue
        has_value, own = foreign.get(name, (known.get(name, False), ""))
        if (
            own == "--run-timeout {}"
            and name == "-t"
            and not re.fullmatch(_SLURM_TIME, value or "".join(left[:1]))
        ):
            has_value, own = False, ""  # in docker, it asks for a terminal
        if has_value and not equals:
            value = left.pop(0) if left else ""
        if own == "--array {}" and not value[:1].isdigit():  # GNU parallel: the values are in this file
            own = "--each-line {}"
        if name == "-I":  # xargs: this text stands for the value
            left = [one.replace(value, "{}") if value else one for one in left]
        value = _own_value(name, own, value)
        if name == "--wrap":  # the value is the program, as a command line in quotes
            arguments.append(value)
        is_number_of_cpus = name == "-c" and value.isdecimal()  # otherwise, -c names a cluster
        has_no_equivalent = for_each and name in _VALUE_COUNTS and value != "1"
        if name in foreign and (name not in known or is_number_of_cpus) and not has_no_equivalent:
            options += [part.replace("{}", value) for part in own.split()]
        else:
            options += [word, value] if has_value and not equals else [word]
    return options, arguments


def _own_value(name: str, own: str, value: str) -> str:
    """Return the value of another tool's option `name` as the option `own` of raftctl needs it."""
    if name == "--dependency":
        return re.sub(r"^after(ok|any):(\w+)$", r"\2:\1", value)
    if name == "--halt":  # for example now,fail=3, or never
        return found[1] if (found := re.search(r"fail=(\d+)$", value)) else "0" if value == "never" else value
    return _slurm_duration(value) if own == "--run-timeout {}" else value


def _is_kind(arguments: Sequence[str]) -> bool:
    """Return whether the first word after ``submit`` is a kind of task, and not a program."""
    from importlib.metadata import entry_points

    return arguments[0] in entry_points(group="raftd.tasks").names and not is_script(*arguments)


def is_script(kind: str, *args: str) -> bool:
    """Return whether a task of the kind ``python`` would get a script. This kind only calls functions."""
    return kind == "python" and any(word.endswith(".py") for word in args[args[:1] == ("--",) :][:1])


def option_values(path: str) -> dict[str, bool]:
    """Return the options of a command, and whether each takes a value."""
    from raftctl.cli import root

    command: Any = root.command()
    for name in path.split():
        command = command.get_command(None, name)
        if command is None:
            return {}
    return {
        name: not getattr(parameter, "is_flag", False)
        for parameter in command.params
        for name in (*parameter.opts, *parameter.secondary_opts)
        if name.startswith("-")
    }
