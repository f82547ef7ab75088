"""A parameter sweep: compute an epidemic's peak over a grid of infection and recovery rates.

Only the executor import differs from a plain ``concurrent.futures`` program, yet it survives node failures. Like
``raftctl``, it selects the cluster from RAFTCTL_CLUSTER, then ``raftctl cluster use``, then ``default``. The nodes must
allow ``python`` tasks.
"""

import argparse
import itertools
from concurrent.futures import as_completed

from raftctl import (
    RaftExecutor as ProcessPoolExecutor,
)  # was: from concurrent.futures import ProcessPoolExecutor


def peak(infection: float, recovery: float, steps: int) -> float:
    """Return the peak infected fraction in the Kermack-McKendrick SIR model."""
    dt = 100.0 / steps
    susceptible, infected = 0.999, 0.001
    highest = infected
    for _ in range(steps):
        new_cases = infection * susceptible * infected * dt
        susceptible -= new_cases
        infected += new_cases - recovery * infected * dt
        highest = max(highest, infected)
    return highest


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--size", type=int, default=8, help="number of values per rate")
    parser.add_argument(
        "--steps",
        type=int,
        default=200_000,
        help="time steps per simulation; more are slower but more accurate",
    )
    options = parser.parse_args()

    infections = [0.2 + 0.1 * n for n in range(options.size)]
    recoveries = [0.05 + 0.02 * n for n in range(options.size)]
    table = {}
    with ProcessPoolExecutor() as executor:
        futures = {
            executor.submit(peak, *rates, options.steps): rates
            for rates in itertools.product(infections, recoveries)
        }
        for done, future in enumerate(as_completed(futures), 1):
            table[futures[future]] = future.result()
            print(f"{done} of {len(futures)}", flush=True)

    print("peak     " + "  ".join(f"r={recovery:.2f}" for recovery in recoveries))
    for infection in infections:
        shares = "   ".join(f"{table[infection, recovery]:5.1%}" for recovery in recoveries)
        print(f"i={infection:.2f}   {shares}")


if __name__ == "__main__":
    main()
