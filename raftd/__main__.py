"""Entry point for ``python -m raftd``."""

from raftd.app.cli import main

if __name__ == "__main__":
    main()
