"""Render a report as a self-contained HTML page, with the result above the timeline."""

from collections.abc import Iterable, Sequence
from html import escape
from typing import Final

from .canvas import HATCH_PATTERN, SHARED_CSS

_LAYOUT_CSS: Final = """
* { box-sizing: border-box }
body { margin: 0; background: var(--paper); color: var(--ink);
  font: 15px/1.5 Inter, system-ui, "DejaVu Sans", sans-serif }
main { max-width: 1160px; margin: 0 auto; padding: 32px 28px 64px }
h1 { font-size: 26px; line-height: 1.25; font-weight: 650; margin: 0 0 8px; max-width: 30em }
h2 { font-size: 15px; font-weight: 650; margin: 36px 0 8px }
p { margin: 0 0 6px; max-width: 48em } .quiet { color: var(--quiet) }
.wrong { color: var(--signal); font-weight: 650 }
figure { margin: 24px 0 0 } svg { display: block; width: 100%; height: auto }
.narrow { display: none }
summary { cursor: pointer; color: var(--quiet); padding: 4px 0 }
.scroll, .pan { overflow-x: auto } .scroll svg { width: 3300px }
.legend { display: flex; flex-wrap: wrap; gap: 2px 18px; margin: 10px 0 0; padding: 0;
  list-style: none; font-size: 13px }
.legend svg { display: inline-block; width: 26px; height: 12px; margin-right: 6px;
  vertical-align: -1px }
table { border-collapse: collapse; width: 100%; font-size: 14px;
  font-variant-numeric: tabular-nums }
td { text-align: left; padding: 6px 14px 6px 0; border-top: 1px solid var(--line);
  vertical-align: top; overflow-wrap: anywhere }
td:first-child { width: 13em } td:nth-child(2) { width: 12em; font-weight: 650 }
td.text { font-weight: 400; width: auto }
th { text-align: left; padding: 6px 14px 6px 0; color: var(--quiet); font-weight: 400 }
table:has(th) { margin: 14px 0 20px } table:has(th) td { width: auto; overflow-wrap: normal }
@media (max-width: 700px) {
  main { padding: 18px 14px 40px } h1 { font-size: 21px }
  .wide { display: none } .narrow { display: block }
  .pan svg { width: 1000px }
  td:not(.text) { width: auto; overflow-wrap: normal }
}
"""


def render_table(rows: Iterable[Sequence[str]], header: Sequence[str] = ()) -> str:
    """Render a table whose last column is styled as body text."""
    headings = "".join(f"<th>{escape(heading)}</th>" for heading in header)
    lines = [f"<thead><tr>{headings}</tr></thead>"] if header else []
    for *cells, last in rows:
        shown = "".join(f"<td>{escape(cell)}</td>" for cell in cells)
        lines.append(f'<tr>{shown}<td class="text">{escape(last)}</td></tr>')
    return f"<table>{''.join(lines)}</table>" if lines else '<p class="quiet">None.</p>'


def render_legend(entries: Iterable[tuple[str, int, str]]) -> str:
    """Render a legend from (CSS class, height, description) entries."""
    items = "".join(
        f'<li><svg viewBox="0 0 26 12"><rect y="{(12 - height) / 2}" width="26" height="{height}" '
        f'rx="1.5" class="{css_class}"/></svg>{escape(description)}</li>'
        for css_class, height, description in entries
    )
    return f'<ul class="legend">{items}</ul>'


def render_page(title: str, headline: str, body: str) -> str:
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{escape(title)}</title><style>{SHARED_CSS}{_LAYOUT_CSS}</style></head><body><main>
<svg width="0" height="0" style="position:absolute">{HATCH_PATTERN}</svg>
<h1>{escape(headline)}</h1>
{body}
</main></body></html>
"""
