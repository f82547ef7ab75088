"""A spreadsheet must show a task's text, not evaluate it."""

import csv

import pytest

from raftctl.base.csv_cells import format_cell, parse_cell


@pytest.mark.parametrize(
    "text",
    ['=HYPERLINK("a","b")', "+1+1", "-2+3", "@SUM(A1)", " =1", "\t=1", "\r=1", "-cmd|' /C x'!A0", "'=1"],
)
def test_formula_gets_an_apostrophe(text: str) -> None:
    assert next(csv.reader([format_cell(text)])) == [f"'{text}"]
    assert parse_cell(format_cell(text)) == text


@pytest.mark.parametrize(
    "text", ["-1", "+1.5e-3", "-0.5 slope 2", "-inf", "--aug", "--lr=0.1 -v", "-", "a=1", "'a'"]
)
def test_numbers_and_options_are_unchanged(text: str) -> None:
    assert format_cell(text) == parse_cell(text) == text
