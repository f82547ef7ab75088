"""Installs the example package of docs/guide/task-kinds.md into a directory, without pip or a network."""

import shutil
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[3]
PACKAGE = ROOT / "docs" / "examples" / "primes"


def install(target: Path) -> Path:
    """Copy the package's modules and write its metadata. The caller must add ``target`` to the import path."""
    settings = tomllib.loads((PACKAGE / "pyproject.toml").read_text(encoding="utf-8"))
    project = settings["project"]
    dist_info = target / f"{project['name'].replace('-', '_')}-{project['version']}.dist-info"
    dist_info.mkdir(parents=True)
    for module in settings["tool"]["setuptools"]["py-modules"]:
        shutil.copy(PACKAGE / f"{module}.py", target)
    metadata = {"Metadata-Version": "2.1", "Name": project["name"], "Version": project["version"]}
    (dist_info / "METADATA").write_text("".join(f"{key}: {value}\n" for key, value in metadata.items()))
    lines = []
    for group, points in project["entry-points"].items():
        lines += [f"[{group}]", *(f"{name} = {value}" for name, value in points.items())]
    (dist_info / "entry_points.txt").write_text("\n".join(lines) + "\n")
    return target
