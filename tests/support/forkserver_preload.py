"""Imported by the process from which raftctl commands are forked. It loads everything that most commands need."""

import gc
import importlib

from raftctl.cli import root
from raftd.wire import proto_mapper

for module in (
    "grpc._channel",
    "plumbum",
    "raftctl.cli.app",
    "raftctl.client.executor",
    "raftd.security.certificates",
):
    importlib.import_module(module)
for command in root.COMMANDS:
    root.get_root().get_command(None, command)
proto_mapper.validate_mappers()  # otherwise each command would spend a fifth of its time building converters
# Each command is a fork and shares the memory of this process. Without `freeze`, a garbage collection in the command
# would write to all these objects, and the kernel would have to copy them.
gc.freeze()
