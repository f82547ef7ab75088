"""What any task inherits from its submitter: directory, variables, modules and their source code.

``raftctl.client.environment`` and ``raftctl.calls.capture`` capture them. Start with ``runtime_env``.
"""
