"""What any task inherits from its submitter: directory, variables, modules and their source code.

``raftctl.calls.capture`` captures them. Start with ``runtime_env``.
"""
