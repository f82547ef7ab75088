"""The lazy import of the SDK's public names."""

from pathlib import Path

import pytest

import raftctl


def test_attribute_error_in_module_keeps_its_message(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "broken_sdk.py").write_text("import os; os.no_such_function")
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delattr(raftctl, "Client")
    monkeypatch.setattr(raftctl, "_MODULES", ("broken_sdk",))
    with pytest.raises(ImportError, match="no_such_function"):
        from raftctl import Client  # noqa: F401  # the import itself is under test
