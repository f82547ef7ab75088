"""Runs external programs, and builds the virtualenvs of projects. Start with ``programs``."""
