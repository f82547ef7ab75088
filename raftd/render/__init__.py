"""The ray tracing job, in which each task renders one tile of a frame.

``frame`` parses arguments and splits the frame into tiles; ``tile``, ``scene`` and ``bundle`` render; ``reference``
renders a whole frame without a cluster. Servers use ``frame`` to validate submissions, so importing this package must
not trigger the slow Mitsuba import.
"""

from typing import Final

PACKAGE: Final = "mitsuba"
