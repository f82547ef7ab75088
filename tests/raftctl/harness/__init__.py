"""An in-process cluster of real nodes for SDK and CLI tests.

- ``cluster``: controls nodes, leadership and the task lifecycle.
- ``node``: a real member or worker whose timeouts cannot expire on a busy machine.
- ``faults``: records client RPCs and injects hangs, errors and altered responses.
- ``slots``: fake slots whose tasks the test controls.
- ``functions``: runs Python functions in those slots.
- ``clients``: creates SDK clients.
- ``cli_runner``, ``command_process``: run commands in-process or in a subprocess.
"""
