"""The submitter's state that an interpreter mirrors: ``__main__``, imported objects and library settings.

This package identifies, compares and installs that state, and warns about what is missing. Start with ``main_program``.
"""
