"""The variables that a node inherits from the command that starts it.

Every submitter's tasks can read a node's environment, so these are allowlists.
"""

import re
from collections.abc import Mapping

from raftd.base.capacity import THREAD_VARIABLES

_WORKER_ALLOWLIST = re.compile(r"""(?x)
      PATH | HOME | USER | LOGNAME | SHELL | TMPDIR | XDG_\w+_HOME | LANG | LANGUAGE | LC_\w+ | TZ
    | LD_LIBRARY_PATH | PYTHONPATH | PYTHONHOME     # raftd may not start without them
    # The `module` command, but not its list of loaded modules, which would prevent reloading them.
    | MODULE\w+ | LMOD_\w+ | BASH_ENV | BASH_FUNC_(module|_module_raw|ml)\W+
    # Engine settings and per-job variables, which the pool also has if it runs inside a job.
    | (SLURM|SLURMD|PBS|LSB|LSF|SGE)_\w+ | JOB_ID | NSLOTS | HOSTNAME | GPU_DEVICE_ORDINAL | ZE_AFFINITY_MASK
    """)

_MACHINE_ALLOWLIST = re.compile(r"""(?x)
      (CUDA|NVIDIA|HIP|HSA|ROCR|ROCM)_\w+ | UV_\w+ | (?i:(http|https|all|no)_proxy)
    | SSL_CERT_(FILE|DIR) | (REQUESTS|CURL)_CA_BUNDLE | GIT_SSL_CAINFO | NODE_EXTRA_CA_CERTS | PIP_CERT
    # What raftd's own Python and libraries read at startup. A task cannot set these later.
    | PYTHON[A-Z]+ | LD_PRELOAD | (DYLD|GLIBC|MALLOC|GRPC|DRJIT)_\w+ | LOCPATH | TZDIR
    | XDG_RUNTIME_DIR | DBUS_SESSION_BUS_ADDRESS    # systemd's user manager
    """)
"""Settings that apply only to the machine on which they were made."""

_SECRET = re.compile(r"(?i)JWT|TOKEN|SECRET|PASS|KEY|CRED|AUTH")
"""Matches names to withhold even if they are allowlisted, such as SLURM_JWT."""

_URL_CREDENTIALS = re.compile(r"(?<=://)[^/\s]*@|^[^/\s:]+:[^/\s]*@")
"""Matches the user and password of an index or proxy URL. A proxy's need not have a scheme."""


def is_for_pool_worker(name: str) -> bool:
    """Return whether a pool's workers, which run on other machines, inherit a variable."""
    return bool(_WORKER_ALLOWLIST.fullmatch(name)) and not _SECRET.search(name)


def select_for_local_node(env: Mapping[str, str]) -> dict[str, str]:
    """Return the variables that the nodes of a local cluster inherit.

    A URL loses only its credentials. Without the whole variable, uv would look for private packages on PyPI.
    """
    return {name: _URL_CREDENTIALS.sub("", value) for name, value in env.items() if _is_for_local_node(name)}


def _is_for_local_node(name: str) -> bool:
    is_setting = name in THREAD_VARIABLES or bool(_MACHINE_ALLOWLIST.fullmatch(name))
    return is_for_pool_worker(name) or (is_setting and not _SECRET.search(name))
