"""Run programs that need each other's files: three create a file each, and the last one joins them.

The programs can run on different machines. The cluster takes the files from one task to the next.
"""

from raftctl import Client, Graph, GraphTask, Submission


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
