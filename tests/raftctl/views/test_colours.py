"""Colours stay legible on light and dark terminals."""

from __future__ import annotations

import pytest

from raftctl.views.style import SafeConsole


@pytest.mark.parametrize("name", ["yellow", "bold yellow", "green", "cyan"])
def test_colours_contrast_with_black_and_white(name: str) -> None:
    colour = SafeConsole(color_system="256").get_style(name).color
    assert colour is not None
    assert not colour.is_system_defined

    # Relative luminance and contrast ratios as defined by WCAG.
    red, green, blue = (channel**2.2 for channel in colour.get_truecolor().normalized)
    luminance = 0.2126 * red + 0.7152 * green + 0.0722 * blue
    contrast_with_white = 1.05 / (luminance + 0.05)
    contrast_with_black = (luminance + 0.05) / 0.05
    assert contrast_with_white > 4
    assert contrast_with_black > 4


@pytest.mark.parametrize(("name", "is_bold"), [("bold yellow", False), ("bold red", True), ("bold", True)])
def test_pale_colours_are_not_bold_with_16_colours(name: str, is_bold: bool) -> None:
    assert SafeConsole(color_system="standard").get_style(name).bold is is_bold
