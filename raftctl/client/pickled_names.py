"""The modules that defined the SDK's classes in 1.x. Plain ``pickle``, as in a checkpoint, has stored these names."""

from raftd.tasks.pickled_names import register

_TRACEBACK = {"raftctl.calls.serialization.pickling": ["RemoteTraceback"]}

register(
    {
        "raftctl.client.async_client": {"raftctl": ["AsyncClient"]},
        "raftctl.client.calls": {},  # Python imports a module's package first
        "raftctl.client.calls.caller": {"raftctl": ["AsyncCaller", "BlockingCaller", "Caller"]},
        "raftctl.client.calls.futures": {"raftctl": ["Future"]},
        "raftctl.client.executor": {"raftctl": ["ExecutorOptions", "RaftExecutor"]},
        "raftctl.client.pickling": _TRACEBACK,
        "raftctl.client.process_pool": {},
        "raftctl.client.process_pool.pool": {"raftctl": ["Pool"]},
        "raftctl.client.serialization": {},
        "raftctl.client.serialization.pickling": _TRACEBACK,
        "raftctl.client.sync_client": {"raftctl": ["Client"]},
        "raftd.base.explanation_codes": {"raftctl": ["ExplanationCode"]},
    }
)
