"""Calls that use numeric libraries. Only ``scripts/nightly`` installs them.

In the programs, ``call(function, *args)`` runs a function on the cluster. `assert_same` also runs the program with
local calls and compares the output, so each global library setting must reach the task.
"""

import os
import sys
from dataclasses import replace

import pytest

from tests.e2e.differential.function_calls import CALLER
from tests.support.process_cluster import ClusterFactory, ProcessCluster

pytestmark = [
    pytest.mark.check("libraries"),
    pytest.mark.requires(modules=["jax", "mpmath", "numba", "torch"]),
]

# The programs import the libraries from this process's path.
WITH_LIBRARIES = replace(CALLER, command=("env", f"PYTHONPATH={os.pathsep.join(sys.path)}", *CALLER.command))

JAX = """
import jax, jax.numpy as jnp
for is_enabled in (True, False):
    jax.config.update("jax_enable_x64", is_enabled)
    print(repr(call(lambda: jnp.ones(1) / 3)))
with jax.enable_x64(True):
    print(repr(call(lambda x: x + 1, jnp.array([2**40 + 1]))))
for name, value in [("jax_threefry_partitionable", False), ("jax_default_prng_impl", "rbg")]:
    jax.config.update(name, value)
    print(call(lambda: jax.random.bits(jax.random.key(0), (2,))))
"""

TORCH = """
import torch
for dtype in (torch.float64, torch.float32):
    torch.set_default_dtype(dtype)
    print(call(lambda: torch.ones(1) / 3).item())
"""

MPMATH = """
import mpmath
mpmath.mp.dps = 40
print(call(lambda x: x / 3, mpmath.mpf(1)))
"""

NUMBA = """
def count_threads():
    import numba
    numba.njit(lambda: 1)()  # compiling rereads the environment
    return numba.get_num_threads()
print(call(lambda: count_threads() == int(os.environ["OMP_NUM_THREADS"])))

# Changing the thread count between calls must not raise.
for threads in range(2, 7):
    os.environ["NUMBA_NUM_THREADS"] = str(threads)
    call(count_threads)
"""


@pytest.mark.parametrize("program", [JAX, TORCH, MPMATH], ids=["jax", "torch", "mpmath"])
def test_results_match_local_calls(shared_small_cluster: ProcessCluster, program: str) -> None:
    WITH_LIBRARIES.assert_same(shared_small_cluster, program)


def test_numba_thread_count_matches_slot_and_can_change(shared_small_cluster: ProcessCluster) -> None:
    result = WITH_LIBRARIES.run_on_cluster(shared_small_cluster, NUMBA)
    assert result.exit_code == 0, result.stderr
    assert result.stdout == "True\n", result.stderr


UNCHANGED_STATE = """
write("tables", "import pandas; table = pandas.DataFrame({'a': range(50), 'b': 'x'})")
write("nets", "import torch; net = torch.nn.Linear(4, 2)")
import joblib, raftctl.joblib
from nets import net
from scipy.stats import norm
from sklearn import datasets, model_selection, tree
from tables import table

def use(*_):
    table.groupby("b").a.sum(), net(net.weight[0].detach()), norm.rvs()
    return os.getpid()

pids = set()
for _ in range(4):
    with raftctl.Client() as client, joblib.parallel_config(backend="raft"):
        pids.add(client.call(use).result())
        search = model_selection.GridSearchCV(tree.DecisionTreeClassifier(), {"max_depth": [1, 2]}, scoring=use)
        pids.update(search.fit(*datasets.load_iris(return_X_y=True)).cv_results_["split0_test_score"])
    use()
print(len(pids))
"""


@pytest.mark.requires(modules=["pandas", "sklearn"])
def test_imported_objects_and_repeated_searches_keep_their_process(make_cluster: ClusterFactory) -> None:
    result = WITH_LIBRARIES.run_on_cluster(make_cluster(1, "--slots=1"), UNCHANGED_STATE)
    assert (result.stdout.strip(), result.stderr) == ("1", "")
