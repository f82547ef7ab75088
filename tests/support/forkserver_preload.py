"""Preloads the fork server with the modules that most raftctl commands need."""

import gc
import importlib

from raftctl.cli import root
from tests.support.proto_mappers import validate_mappers

for module in (
    "grpc._channel",
    "plumbum",
    "raftctl.cli.app",
    "raftctl.api.executor",
    "raftd.security.certificates",
):
    importlib.import_module(module)
for command in root.COMMANDS:
    root.get_root().get_command(None, command)
validate_mappers()  # otherwise each command would spend a fifth of its time building converters
# Without `freeze`, garbage collection in a forked command would touch all these objects and trigger copy-on-write.
gc.freeze()
