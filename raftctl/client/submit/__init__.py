"""Submits tasks, job arrays and task graphs, and returns their ids. Start with `submitter`.

A `Submission` parses its options when it is created. `submitter` then validates it (`validation`), encodes it
(``wire``), attaches its runtime environment, and sends it (`queue`).
"""
