"""``python -m raftd.tasks.render``: the documented command for ``raftd.render.reference``."""

import sys

from raftd.render.reference import main

if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
