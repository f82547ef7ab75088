"""The ``Logs`` RPC, which reads the output of many attempts from the nodes that have it.

Every node serves its own files (``local``). A member looks up the attempts and asks those nodes (``handler``), then
merges their copies and verifies them against the recorded lengths (``attempt``, ``merge``).
"""
