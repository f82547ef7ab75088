"""Runs other libraries' work on an executor. joblib's backend is ``raftctl.joblib``, because users import it."""
