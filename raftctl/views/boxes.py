"""Fixed-size tables, panels and borders for the live screen. All text is escaped on the way in."""

from collections import Counter
from collections.abc import Sequence

from rich.text import Text

from raftctl.base.text import sanitize
from raftctl.views.status import Section

BORDER_COLUMNS = 4
_MIN_WIDTHS = {"STATE": len("partitioned 59 s"), ">TIME": len("1m00s")}
_REQUESTS = (">SLOTS", ">GPUS")
_SHRINKABLE = ("TASK", "NOTE", "PROGRESS", "OWNER", "REASON", "OUTPUT")
_USAGE = (">CPU", ">MEM")
_READABLE_WIDTHS = {"TASK": 28, "OUTPUT": 34}
"""Usage columns yield until these fit. Both columns also shrink in this proportion."""


def fit(text: str | Text, width: int | None = None, *, right: bool = False) -> Text:
    """Escape control characters, and truncate or pad to `width` columns."""
    cell = Text.assemble(sanitize(text) if isinstance(text, str) else text)
    cell.plain = sanitize(cell.plain)
    if width is not None:
        if right:
            cell.pad_left(max(width - cell.cell_len, 0))
        cell.truncate(width, overflow="ellipsis", pad=True)
    return cell


def measure(section: Section, window: slice, width: int, max_widths: Counter[str]) -> dict[str, int]:
    """Return the widths that the visible columns need for the rows in `window`. See `tabulate`."""
    rows = [dict(zip(section.columns, map(fit, row), strict=True)) for row in section.rows[window]]
    max_widths.pop("LANE", 0)  # sparklines and progress bars scale with the terminal
    max_widths.pop("DONE", 0)
    header = _make_header(section)
    if rows and sum(size + 2 for size in max_widths.values() if size) - 2 > width - BORDER_COLUMNS:
        for name in _REQUESTS:  # they return below if a row still needs them
            max_widths.pop(name, 0)
    for name in section.select_columns():
        content_width = max(cell.cell_len for cell in (fit(header[name]), *(row[name] for row in rows)))
        max_widths[name] = max(max_widths[name], _MIN_WIDTHS.get(name, 1), content_width)
    return {name: max_widths[name] for name in section.columns if max_widths[name]}


def _make_header(section: Section) -> dict[str, str | Text]:
    return {name: Text(name.lstrip(">") if section.placeholder else "", "dim") for name in section.columns}


def tabulate(section: Section, window: slice, width: int, max_widths: Counter[str]) -> list[Text]:
    """Lay out the header and the rows in `window` for a panel of this width.

    Args:
        max_widths: each column's maximum width so far, updated in place. Once shown, a column stays visible,
            except for usage and unused resource requests in a table that is too wide.
    """
    widths, space = measure(section, window, width, max_widths), width - BORDER_COLUMNS
    readable_widths = [min(size, _READABLE_WIDTHS.get(name, size)) for name, size in widths.items()]
    weights = {}
    if "OUTPUT" in widths:
        weights = {"TASK": _READABLE_WIDTHS["OUTPUT"] / _READABLE_WIDTHS["TASK"]}
        if sum(readable_widths) + len(widths) - 1 > space:
            widths = {name: size for name, size in widths.items() if name not in _USAGE}
    gaps = len(widths) - 1
    min_widths = {name: min(size, 10) if name in _SHRINKABLE else size for name, size in widths.items()}
    gap = 2 if sum(min_widths.values()) + 2 * gaps <= space else 1
    for _ in range(sum(widths.values()) + gap * gaps - space):
        widths[
            max(
                widths,
                key=lambda name: (widths[name] > min_widths[name], widths[name] * weights.get(name, 1)),
            )
        ] -= 1
    rows = [dict(zip(section.columns, row, strict=True)) for row in section.rows[window]]
    for name in section.fitters.keys() & widths:
        for row, cell in zip(rows, section.fitters[name](widths[name])[window], strict=True):
            row[name] = cell
    return [
        Text(" " * gap).join(fit(row[name], size, right=name[0] == ">") for name, size in widths.items())
        for row in (_make_header(section), *rows)
    ]


def draw_panel(
    title: str, note: str, body: Sequence[Text], width: int, rows: int, total: int = 0, hint: str | Text = ""
) -> list[Text]:
    """Draw a fixed-height panel. Its top border shows `hint`, and the bottom one how many rows are hidden."""
    hidden_count = total - len(body[:rows])
    padding = [Text()] * (rows - len(body))
    content = [fit(line, width - BORDER_COLUMNS) for line in [*body[:rows], *padding]]
    return [
        draw_border("╭╮", Text.assemble((title, "bold"), (f" {note}".rstrip(), "dim")), width, hint),
        *(Text.assemble(("│ ", "dim"), line, (" │", "dim")) for line in content),
        draw_border("╰╯", Text(f"and {hidden_count} more" if hidden_count > 0 else ""), width),
    ]


def highlight(line: Text, end: int | None = None) -> Text:
    """Mark a panel's line as selected, up to the character at `end`, in a way that needs no colour."""
    end = end or len(line) - 1
    return Text.assemble(line[:1], (f">{line.plain[2:end]}", "reverse"), line[end:])


def _shorten(text: Text, width: int) -> Text:
    """Truncate text to `width` columns, between words unless that would waste half of them."""
    if text.cell_len <= width:
        return text
    text = fit(text, width)
    end = text.plain.rfind(" ") + 1
    return text[:end] + "…" if end > width // 2 else text


def draw_border(corners: str, label: Text, width: int, hint: str | Text = "") -> Text:
    """Draw a horizontal border, with `label` on the left and `hint` on the right."""
    end = Text(f"─{corners[1]}", "dim")
    if hint:
        end = Text.assemble(" ", (hint, "dim") if isinstance(hint, str) else hint, " ", end)
    space = width - 2 - len(end)
    if label:
        label = Text.assemble(" ", _shorten(fit(label), space - 2), " ")
    return Text.assemble((f"{corners[0]}─", "dim"), label, ("─" * (space - label.cell_len), "dim"), end)
