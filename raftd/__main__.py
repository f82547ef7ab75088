"""``python -m raftd``: the same as the ``raftd`` command."""

from raftd.app.cli import main

if __name__ == "__main__":
    main()
