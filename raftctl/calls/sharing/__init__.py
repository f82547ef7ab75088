"""Shares the program's directory with its calls (``share=``), and writes their changes to it.

``raftd.calls.copies`` is the other side.
"""
