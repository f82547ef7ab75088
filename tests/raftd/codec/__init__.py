"""Tests for the conversion between records and bytes."""
