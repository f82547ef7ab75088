"""On hosts that share no files, a task that is interrupted three times returns what an uninterrupted one does."""

import json
from collections.abc import Iterator

import pytest

from tests.support.shared_nothing import PROGRAM_TIMEOUT_S, SharedNothingCluster, shared_nothing_cluster

pytestmark = [pytest.mark.hosts, pytest.mark.timeout(300)]

# Attempt N stops in row N + 1, after it has written and printed that row. A retry prefers the other host.
INTERRUPT = """
    [ "$1" = "$((RAFTD_ATTEMPT + 1))" ] && [ "$RAFTD_ATTEMPT" -le "$INTERRUPTIONS" ] || exit 0
    exit 1
"""

SHELL = """
    echo "row,loss"
    exec 3>> rows.csv
    raftctl checkpoint restore || exit
    losses=(- 5 7 8 9)
    for ((i = $(cat next 2>/dev/null || echo 1); i <= 4; i++)); do
        echo "$i,${losses[i]}" | tee -a /dev/fd/3
        [ $i = 1 ] && seq 100000 > best.pt
        bash interrupt.sh $i || exit
        echo $((i + 1)) > next
        raftctl checkpoint save next || exit
    done
"""

PYTHON = """
    import csv, pathlib, subprocess, sys
    from raftctl import checkpoint

    sys.stdout = open(1, "w", closefd=False)  # buffered
    print("row,loss")
    with open("rows.csv", "a") as file:
        rows = csv.writer(file)
        rows.writerow(["row", "loss"])
        first, best = checkpoint.restore((1, 99))
        for row, loss in list(enumerate([5, 7, 8, 9], 1))[first - 1 :]:
            rows.writerow([row, loss])
            print(f"{row},{loss}")
            if loss < best:
                best = loss
                pathlib.Path("best.pt").write_text(str(row) * 500_000)
            subprocess.run(["bash", "interrupt.sh", str(row)], check=True)
            checkpoint.save((row + 1, best))
"""


@pytest.fixture(scope="module")
def farm(tmp_path_factory: pytest.TempPathFactory) -> Iterator[SharedNothingCluster]:
    with shared_nothing_cluster(tmp_path_factory.mktemp("hosts")) as cluster:
        for name, text in (("interrupt.sh", INTERRUPT), ("train.sh", SHELL), ("train.py", PYTHON)):
            cluster.write(name, text)
        yield cluster


def run_task(farm: SharedNothingCluster, name: str, options: str, interruptions: int) -> dict[str, bytes]:
    """Return the task's downloaded files, its result, and what an attached `run` printed."""
    client, directory = farm.client, farm.client.home / name
    directory.mkdir()
    client.run(
        f"raftctl run --name {name} --retries 3 --backoff 10ms..10ms --env INTERRUPTIONS={interruptions} "
        f"--in interrupt.sh {options} > {name}/printed 2> {name}.log",
        timeout_s=PROGRAM_TIMEOUT_S,
    )
    client.run(f"raftctl result {name} > {name}/result && raftctl result {name} --into {name}")
    client.run("rm -f rows.csv best.pt")
    return {path.name: path.read_bytes() for path in directory.iterdir()}


@pytest.mark.parametrize("outputs", ["--out rows.csv --out best.pt", ""], ids=["declared", "undeclared"])
@pytest.mark.parametrize("program", ["bash train.sh", "python train.py"], ids=["shell", "python"])
def test_interrupted_task_returns_what_an_uninterrupted_one_does(
    farm: SharedNothingCluster, program: str, outputs: str
) -> None:
    name, options = f"{program[:2]}{len(outputs)}", f"--in {program.split()[1]} {outputs} {program}"
    expected = run_task(farm, f"{name}-whole", options, 0)
    assert expected["result"] == expected["printed"] == b"row,loss\n1,5\n2,7\n3,8\n4,9\n"
    assert expected.keys() >= {"rows.csv", "best.pt"}
    assert run_task(farm, f"{name}-resumed", options, 3) == expected
    attempts = json.loads(farm.client.run(f"raftctl task info {name}-resumed -o json"))["attempts"]
    assert (len(attempts), {attempt["node"] for attempt in attempts}) == (4, {"m1", "m2"})
