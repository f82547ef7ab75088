"""The edition of this process's submissions."""

import os

from raftd.spec.editions import EDITION_VARIABLE, Edition


def current_edition() -> Edition:
    """Return the newest edition, except inside a task of 1.x.

    Such a task may run before the cluster has switched formats. Rejecting its submissions would fail it, and delaying
    them would block the drain that the switch waits for.
    """
    is_in_old_task = "RAFTD_FENCING_TOKEN" in os.environ and EDITION_VARIABLE not in os.environ
    return Edition.V1 if is_in_old_task else Edition.V2
