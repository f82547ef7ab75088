"""Tests of the conversion between records and bytes."""
