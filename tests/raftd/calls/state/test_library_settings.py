"""Forwarding of library settings, with a fake PyTorch."""

import sys
from collections.abc import Iterator
from importlib import import_module
from importlib.machinery import SourceFileLoader
from importlib.util import find_spec
from pathlib import Path
from types import ModuleType

import pytest

from raftctl.calls.capture.main_module import MainTracker
from raftd.calls.state import library_settings

FAKE_TORCH = """
float16, float32, float64 = "torch.float16", "torch.float32", "torch.float64"
history = [float32]
set_default_dtype = history.append

def get_default_dtype():
    return history[-1]
"""
DOUBLE = {"torch_default_dtype": "float64"}


@pytest.fixture(autouse=True)
def _fake_torch(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    (tmp_path / "torch.py").write_text(FAKE_TORCH)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setattr(sys, "meta_path", [*sys.meta_path])
    monkeypatch.setattr(library_settings, "_pending", {})
    monkeypatch.delitem(sys.modules, "torch", raising=False)
    yield
    sys.modules.pop("torch", None)


def test_client_follows_changes_without_importing_the_library(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setitem(sys.modules, "__main__", ModuleType("__main__"))
    tracker = MainTracker()
    assert tracker.refresh().library_settings == {}
    assert "torch" not in sys.modules

    torch = import_module("torch")
    for dtype, expected in [(torch.float64, DOUBLE), (torch.float32, {})]:
        torch.set_default_dtype(dtype)
        assert tracker.refresh().library_settings == expected


def test_setting_is_deferred_until_import() -> None:
    library_settings.apply(DOUBLE, previous={})
    assert find_spec("torch") is not None
    assert "torch" not in sys.modules
    assert library_settings.read() == DOUBLE  # so that nested calls inherit the setting

    torch = import_module("torch")
    assert torch.get_default_dtype() == torch.float64
    assert isinstance(torch.__loader__, SourceFileLoader)


def test_override_persists_until_the_client_changes_the_setting() -> None:
    torch = import_module("torch")
    library_settings.apply(DOUBLE, previous={})
    torch.set_default_dtype(torch.float16)  # a call overrides the setting
    library_settings.apply(DOUBLE, previous=DOUBLE)  # unchanged on the client
    library_settings.apply({}, previous=DOUBLE)  # reset on the client
    assert torch.history == [torch.float32, torch.float64, torch.float16, torch.float32]
