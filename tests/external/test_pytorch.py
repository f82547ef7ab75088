"""Functions that use PyTorch. Only ``scripts/nightly`` runs this file, because PyTorch is large."""

from __future__ import annotations

import os
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from raftctl import RaftExecutor
from tests.support.process_cluster import ProcessCluster

pytestmark = [pytest.mark.check("libraries"), pytest.mark.requires(modules=["torch"])]


def train(seed: int) -> tuple[list[int], int]:
    """Train a small model with two data loader processes. Return its shape and the thread count."""
    import torch  # type: ignore[import-not-found]  # only scripts/nightly installs it

    torch.manual_seed(seed)
    model = torch.nn.Linear(10, 1)
    optimizer = torch.optim.SGD(model.parameters(), lr=0.1)
    data: Any = torch.utils.data.TensorDataset(torch.randn(64, 10), torch.randn(64, 1))
    for inputs, targets in torch.utils.data.DataLoader(data, batch_size=16, num_workers=2):
        optimizer.zero_grad()
        ((model(inputs) - targets) ** 2).mean().backward()
        optimizer.step()
    return list(model.weight.shape), torch.get_num_threads()


def test_training_works_when_caller_imports_torch(
    cluster: ProcessCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    import torch

    monkeypatch.setenv("XDG_STATE_HOME", str(cluster.home))
    for _ in range(2):
        with RaftExecutor(cluster=cluster.name) as executor:
            results = list(executor.map(train, range(4)))
        assert len(results) == 4
        for shape, thread_count in results:
            assert shape == [1, 10]
            assert thread_count == 1  # a call uses one CPU by default
    assert torch.get_num_threads() >= 1


SETTINGS = """
import multiprocessing, torch
from raftctl import RaftExecutor

torch.set_default_dtype(torch.float64)
MODEL = torch.nn.Linear(1, 1)

def read_settings(_):
    return str(torch.ones(1).dtype), MODEL.training

def setup():
    MODEL.eval()

if __name__ == "__main__":
    for method in ("spawn", "fork"):
        with RaftExecutor(1, multiprocessing.get_context(method), initializer=setup) as executor:
            distinct_settings = set(executor.map(read_settings, range(8)))
            print(*distinct_settings)
"""


def test_settings_and_model_state_persist_in_interpreters(cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(SETTINGS)
    env = {**cluster.environment, "PYTHONPATH": os.pathsep.join(sys.path)}
    stdout = subprocess.check_output([sys.executable, tmp_path / "program.py"], env=env, text=True)
    # One line per start method: every call saw the program's dtype, and the model in evaluation mode.
    assert stdout == "('torch.float64', False)\n('torch.float64', False)\n"


SHARED_MEMORY = """
import pytest, torch
from raftctl import RaftExecutor

MODEL = torch.nn.Linear(1, 1).share_memory()
TENSOR = torch.zeros(2).share_memory_()

def increment(tensor):
    tensor.data += 1  # unlike most updates, this leaves no trace in the tensor's version counter

def train(model):
    model(torch.ones(1)).sum().backward()
    torch.optim.SGD(model.parameters(), lr=1).step()

def predict(model):
    return model(torch.ones(1)).item()

def remember(model):
    global RECEIVED
    RECEIVED = model

def remember_view(tensor):
    remember(tensor.detach())

class Tagged(torch.Tensor):
    def __reduce_ex__(self, protocol):
        return torch.Tensor.as_subclass, (self.as_subclass(torch.Tensor), Tagged), (False, None, {})

def run(function, *args, **options):
    with RaftExecutor(1, **options) as executor:
        return executor.submit(function, *args).result()

def assert_raises(*args, **options):
    with pytest.raises(RuntimeError, match="shared memory"):
        run(*args, **options)

if __name__ == "__main__":
    with RaftExecutor(1) as executor:
        # Calls may read shared memory, convert their copy, return it, and change private tensors.
        assert executor.submit(predict, MODEL).result() == predict(MODEL)
        assert executor.submit(lambda model: model.double().bias.item(), MODEL).result() == MODEL.bias.item()
        assert executor.submit(lambda: torch.ones(1).share_memory_()).result().add_(1).item() == 2
        executor.submit(increment, TENSOR.clone()).result()
        executor.submit(len, [torch.eye(2).to_sparse(), torch.empty(1, device="meta")]).result()
        executor.submit(len, torch.zeros(0).share_memory_()).result()
        executor.submit(repr, torch.nn.LazyLinear(1)).result()

        for call in (increment, TENSOR), (increment, TENSOR[1:]), (train, MODEL), (increment, MODEL.weight):
            with pytest.raises(RuntimeError, match="shared memory"):
                executor.submit(*call).result()
        with pytest.raises(RuntimeError, match="shared memory"):
            list(executor.map(increment, [TENSOR] * 100))
        assert executor.submit(predict, MODEL).result() == predict(MODEL)

        # A global that an earlier call has only read.
        assert executor.submit(lambda: predict(MODEL)).result() == predict(MODEL)
        for _ in range(2):
            with pytest.raises(RuntimeError, match="shared memory"):
                executor.submit(lambda: train(MODEL)).result()

    assert_raises(lambda: train(RECEIVED), initializer=remember, initargs=(MODEL,))
    assert_raises(increment, TENSOR.as_subclass(Tagged))
    with RaftExecutor(1, initializer=remember_view, initargs=(TENSOR,)) as executor:
        assert executor.submit(lambda: len(RECEIVED)).result() == 2
        with pytest.raises(RuntimeError, match="shared memory"):
            executor.submit(lambda: increment(RECEIVED)).result()
"""


def test_write_to_shared_tensor_raises(cluster: ProcessCluster, tmp_path: Path) -> None:
    (tmp_path / "program.py").write_text(SHARED_MEMORY)
    env = {**cluster.environment, "PYTHONPATH": os.pathsep.join(sys.path)}
    subprocess.run([sys.executable, tmp_path / "program.py"], env=env, check=True)
