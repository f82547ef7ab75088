"""File transfer with ``--in`` and ``--out``, compared with ``cp -a``."""

import os
from collections.abc import Iterator

import pytest

from tests.e2e.originals.compare import SHELL, ReferenceTool
from tests.support.process_cluster import ProcessCluster, stable_cluster

# `returned NAME COMMAND` runs COMMAND in another directory, then copies NAME back.
# `sent NAME COMMAND` copies NAME to another directory, then runs COMMAND there.
CP = ReferenceTool(
    SHELL,
    reference_prelude="""
        umask 022
        returned() { mkdir .far; (cd .far; sh -ec "$2"; cp -a --parents $1 ..); chmod -R u+w .far; rm -r .far; }
        sent() { mkdir .far; cp -a $1 .far; (cd .far; sh -ec "$2"); rm -rf .far; }
    """,
    cluster_prelude="""
        umask 022
        returned() { raftctl run --out "$1" sh -ec "umask 022; $2"; }
        sent() { raftctl run --in "$1" sh -ec "$2"; }
    """,
)

SAME = {
    "private key": "returned top.key 'echo secret > top.key; chmod 600 top.key'",
    "private file in a directory": "returned d 'mkdir d; touch d/f; chmod 600 d/f'",
    "private file as input": "mkdir d; touch d/f; chmod 600 d/f; sent d 'stat -c %a d/f'",
    "link": "returned d 'mkdir d; echo 3 > d/model-3.bin; ln -s model-3.bin d/latest'",
    "contents": r"""returned '*' ': > empty; printf "\0\377\r\n" > bytes; truncate -s 99K holes'""",
    "unusual names": r"""returned d 'mkdir d; cd d; touch -- "a b" -x .y "$(printf "\377\nz")" $(printf %0255d 1)'""",
    "empty directories": "returned '*' 'mkdir -p d/e/f g'",
    "executable": "returned f 'echo true > f; chmod +x f'",
    "other modes": "returned '*' 'for m in 400 444 640 604 700 711 750; do touch $m; chmod $m $m; done'",
    "private directories": "returned d 'mkdir -m 750 d; mkdir -m 700 d/e d/empty; touch d/e/f'",
    "private directories as input": "mkdir -m 700 d d/e; touch d/e/f; sent d 'stat -c %a d d/e'",
    "private file over a public one": "echo old > f; returned f 'touch f; chmod 600 f'",
    "file mtime": "returned f 'touch -d @1000000000.123456789 f'; stat -c %y f",
    "extreme mtimes": "returned '*' 'mkdir d; for t in 0 -1.5 4000000000; do touch -d @$t f$t d/f$t; done'",
    "nested file mtime": "returned d 'mkdir d; touch -d @1000000000 d/f'",
    "subsecond mtime as input": "mkdir d; touch -d @1000000000.123456789 d/f; sent d 'stat -c %.9Y d/f'",
    "directory mtimes": "returned d 'mkdir -p d/e; touch d/e/f; ln -s e/f d/l; touch -hd @1000 d/* d'",
    "link as input": "mkdir -p d/e; echo 1 > d/e/f; ln -s ./e/f d/a; sent d 'readlink d/a; cat d/a'",
    "link moved": "mkdir d; echo 1 > d/1; ln -s 1 d/l; returned d 'mkdir d; echo 2 > d/2; ln -s 2 d/l'",
    "merged directories": "mkdir d; echo old | tee d/a > d/b; returned d 'mkdir d; echo new > d/b'",
    "many files": "returned 'd/*' 'mkdir d; cd d; touch $(seq 101); chmod 600 7; ln -s 7 l; mkdir -m 700 e'",
}

# (program, output with cp, output with a cluster)
LISTED = {
    "setuid": ("returned f 'touch f; chmod 6755 f'; stat -c %a f", "6755", "755"),
    "umask": ("returned f 'touch f; chmod 666 f'; stat -c %a f", "666", "644"),
    "over a private file": ("touch f; chmod 600 f; returned f 'touch f'; stat -c %a f", "644", "600"),
    "read-only directory": ("returned d 'mkdir -m 555 d'; stat -c %a d", "555", "755"),
    "existing directory": (
        "mkdir d; returned d 'mkdir -m 700 d; touch d/f'; stat -c %a d d/f",
        "700 644",
        "755 600",
    ),
    "part of a directory": (
        "returned d/f 'mkdir -m 700 d; touch d/f'; stat -c %a d d/f",
        "700 644",
        "755 600",
    ),
    "single file as input": ("touch -d @1000 f; sent f 'stat -c %a f; find f -mtime +9'", "644 f", "700"),
    "directory mtime as input": ("mkdir d; touch -d @1000 d/f d; sent d 'find d -mtime +9'", "d d/f", "d/f"),
    "other links": (
        """
        returned d 'mkdir -p d/e; cd d; touch f; ln -s f l; ln -s l 1; ln -s ../d/f 2; ln -s /etc/passwd 3; ln -s e 4'
        find d/[1-4] -printf %y
        """,
        "llll",
        "fffd",
    ),
    "single link": ("returned '*' 'touch f; ln -s f l'; find l -printf %y", "l", "f"),
    "hard link": ("returned d 'mkdir d; touch d/f; ln d/f d/g'; stat -c %h d/f", "2", "1"),
    "special files": ("returned d 'mkdir d; mkfifo d/p; ln -s none d/l'; ls d", "l p", ""),
    "over a link": ("echo old > f; ln -s f l; returned l 'echo new > l'; cat f l", "new new", "old new"),
}

REFUSED = {
    "pipe": ("mkfifo p; sent p true", "p is a named pipe"),
    "broken symlink": ("ln -s none l; sent l true", "l is a broken symlink"),
}


@pytest.fixture(scope="module")
def made() -> Iterator[ProcessCluster]:
    old_umask = os.umask(0o022)  # the node's umask applies to input files
    try:
        with stable_cluster(1) as made:
            yield made
    finally:
        os.umask(old_umask)


@pytest.mark.parametrize("name", SAME)
def test_transfer_matches_cp(made: ProcessCluster, name: str) -> None:
    CP.assert_same(made, SAME[name])


def test_per_task_input_directory_preserves_symlink(made: ProcessCluster) -> None:
    array = ReferenceTool(
        SHELL, reference_prelude="run=", cluster_prelude="run='raftctl run --array 1-1 --in d{}'"
    )
    array.assert_same(made, "mkdir d1; touch d1/f; ln -s f d1/l; $run test -L d1/l > /dev/null")


@pytest.mark.parametrize("name", LISTED)
def test_known_difference(made: ProcessCluster, name: str) -> None:
    program, *expected = LISTED[name]
    for result, output in zip(CP.run_both(made, program), expected, strict=True):
        assert (result.exit_code, result.stdout.split()) == (0, output.split()), result.stderr


@pytest.mark.parametrize("name", REFUSED)
def test_unsupported_input_is_rejected(made: ProcessCluster, name: str) -> None:
    program, error = REFUSED[name]
    reference, actual = CP.run_both(made, program)
    assert reference.exit_code == 0
    assert actual.exit_code != 0
    assert error in actual.stderr
