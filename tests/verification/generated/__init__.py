"""Fuzzing with commands and requests generated from their schemas, so that new fields are covered automatically."""
