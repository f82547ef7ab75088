"""A task graph (DAG): three programs each write a file, and a fourth concatenates them.

The cluster transfers the files between tasks, so no shared file system is needed.
"""

from raftctl import Client, Graph, Submission


def main() -> None:
    squares = {
        f"square{n}": Submission(
            "shell", ["sh", "-c", f"echo {n} $(({n} * {n})) > {n}.txt"], outputs=f"{n}.txt"
        )
        for n in (1, 2, 3)
    }
    join = Submission("shell", ["sh", "-c", "cat *.txt"], inputs=[f"{key}:*.txt" for key in squares])
    with Client() as client:
        accepted = client.submit(Graph({**squares, "join": join}, name="squares"))
        client.wait_job(accepted.job_id, timeout=60)
        print(client.result(accepted.task_ids[-1]).decode(), end="")


if __name__ == "__main__":
    main()
