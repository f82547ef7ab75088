"""The kernel's boot id."""

from pathlib import Path


def read_boot_id(root: Path = Path("/")) -> str:
    """Return an id that changes with every reboot, or "" on macOS and in sandboxes such as ``ProcSubset=pid``.

    Two empty ids do not prove the same boot or machine. Tests override ``root``.
    """
    try:
        return (root / "proc/sys/kernel/random/boot_id").read_text(encoding="ascii").strip()
    except (FileNotFoundError, PermissionError):
        return ""
