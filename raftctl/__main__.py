"""``python -m raftctl`` is ``raftctl``."""

from raftctl.cli.app import main

main()
