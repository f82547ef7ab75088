"""A task graph (DAG): three programs each write a file, and a fourth concatenates them.

The cluster transfers the files between tasks, so no shared file system is needed.
"""

from raftctl import Client, Graph, Submission
from raftctl.client.submission import GraphTask


def main() -> None:
    squares = tuple(
        GraphTask(
            Submission("shell", ("sh", "-c", f"echo {n} $(({n} * {n})) > {n}.txt"), outputs=(f"{n}.txt",))
        )
        for n in (1, 2, 3)
    )
    files = tuple(f"#{position}:{position + 1}.txt" for position in range(3))
    join = GraphTask(Submission("shell", ("sh", "-c", "cat *.txt"), inputs=files))
    with Client() as client:
        accepted = client.submit_graph(Graph((*squares, join), name="squares"))
        client.wait_job(accepted.job_id, timeout=60)
        print(client.result(accepted.task_ids[-1]).decode(), end="")


if __name__ == "__main__":
    main()
