"""A job's metrics, as the dashboard's server provides them."""

from raftctl.dashboard.metrics import read_metrics
from raftd.spec.arrays import ArrayRange, Parameter
from tests.raftctl.harness.clients import make_client
from tests.raftctl.harness.cluster import ThreadedCluster


async def test_metrics_are_sorted_and_only_finite_numbers_are_plotted(cluster: ThreadedCluster) -> None:
    parameters = (Parameter("lr", ("10", "2")), Parameter("act", ("relu", "gelu")))
    cluster.submit(array=ArrayRange(0, 3, parameters=parameters), kind="shell", args=("true",))
    for number, loss in enumerate(("10", "NaN", "9.50", "1" + "0" * 400), 1):
        cluster.finish_task(f"t{number}", inline=f'{{"lr": 1, "loss": {loss}, "note": "x"}}\n'.encode())

    async with make_client(cluster) as client:
        default = await read_metrics(client, "j1", {})
        chosen = await read_metrics(client, "j1", {"sort": "loss", "descending": "yes", "x": "act"})

    assert default["columns"] == ["task_id", "lr", "act", "result.lr", "loss", "note"]
    assert default["rows"][2] == ["t3", "2", "relu", "1", "9.50", "x"]
    assert (default["x"], default["y"], default["metrics"]) == ("lr", "loss", ["result.lr", "loss"])
    assert [(point["x"], point["y"]) for point in default["points"]] == [
        (2, 9.5),
        (2, None),
        (10, 10),
        (10, None),
    ]
    assert [row[0] for row in chosen["rows"]] == ["t4", "t1", "t3", "t2"]
    assert [point["x_text"] for point in chosen["points"]] == ["gelu", "gelu", "relu", "relu"]


async def test_job_without_metrics_has_no_table(cluster: ThreadedCluster) -> None:
    cluster.submit(array=ArrayRange(0, 0), kind="shell", args=("true",))
    cluster.finish_task("t1", inline=b"done\n")
    async with make_client(cluster) as client:
        assert await read_metrics(client, "j1", {}) == {"rows": []}
