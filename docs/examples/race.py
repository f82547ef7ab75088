"""Race several calls, take the first result, and cancel the rest.

Each call searches for a divisor from a different starting point.
"""

from raftctl import Client

NUMBER = 1_000_003 * 1_000_033


def search(start: int) -> int:
    """Return a divisor of NUMBER that is at least `start`."""
    while NUMBER % start:
        start += 2
    return start


def main() -> None:
    with Client() as client:
        futures = [client.call(search, start) for start in (3, 500_001, 1_000_001)]
        winner = next(client.as_completed(futures))
        print(f"{NUMBER} = {winner.result()} * {NUMBER // winner.result()}")
        client.cancel(*(future for future in futures if not future.done()))


if __name__ == "__main__":
    main()
