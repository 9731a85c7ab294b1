"""Small SVG charts with selectable text and colors that follow the light or dark theme."""

from html import escape
from itertools import count, takewhile
from math import log

WIDTH, MARGIN, LINE = 800, 16, 17
NAMES = 170
"""Width reserved for broker names."""
LIGHT = ("#0550ae", "#2f8fd8", "#c2410c", "#b45f9b", "#4d7c0f", "#6b7280")
DARK = ("#79b8ff", "#3d8fd1", "#ff9b5e", "#e08cc8", "#a3d14f", "#9ca3af")

Lines = dict[str, dict[int, float]]


def number(value: float) -> str:
    """Format a number with two significant digits, or as an integer if it is larger."""
    return f"{value:,.0f}" if value >= 100 else f"{value:.2g}" if value < 10 else f"{value:.0f}"


def bars(title: str, panels: dict[str, dict[str, float]], brokers: list[str], unit: str) -> str:
    """Draw two columns of bar charts, each with its own zero-based scale and a bar per broker."""
    column, drawn, top = WIDTH // 2, [], 46
    height = (len(brokers) + 2) * LINE
    for slot, (name, values) in enumerate(panels.items()):
        x, y = MARGIN + slot % 2 * column, top + slot // 2 * height + 12
        drawn.append(_text(x, y, name, "b"))
        room, most = column - NAMES - 2 * MARGIN - 50, max(values.values())
        for at, (broker, value) in enumerate(values.items(), 1):
            ink, width, line = f"c{brokers.index(broker)}", room * value / most, y + at * LINE
            drawn.append(_text(x, line, broker, ink))
            place = f'x="{x + NAMES}" y="{line - 10}" width="{width:.1f}" height="11"'
            drawn.append(f'<rect class="{ink}" {place}/>')
            drawn.append(_text(x + NAMES + width + 5, line, f"{number(value)}{unit}"))
    return _picture(title, top + (len(panels) + 1) // 2 * height, drawn)


def lines(title: str, panels: dict[str, Lines], brokers: list[str]) -> str:
    """Draw line charts side by side on a shared logarithmic scale, labeling each line's end."""
    top, bottom = 52, 300
    values = [y for panel in panels.values() for line in panel.values() for y in line.values()]
    least, most = min(values) / 1.15, max(values) * 1.15
    column, drawn = (WIDTH - MARGIN) // len(panels), []

    def height(value: float) -> float:
        return bottom - (bottom - top) * log(value / least) / log(most / least)

    for slot, (name, panel) in enumerate(panels.items()):
        left = 2 * MARGIN + 26 + slot * column
        right = (slot + 1) * column - NAMES + MARGIN
        sizes = sorted({size for line in panel.values() for size in line})
        for tick in _ticks(least, most):
            y = height(tick)
            drawn.append(f'<path class="grid" d="M{left} {y:.1f}H{right}"/>')
            drawn.append(_text(left - 6, y + 4, f"{tick:,g}", "end"))
        scale = (right - left) / log(sizes[-1] / sizes[0])
        across = {size: left + scale * log(size / sizes[0]) for size in sizes}
        drawn += [_text(x, bottom + 18, _short(size), "mid") for size, x in across.items()]
        drawn.append(_text((left + right) / 2, bottom + 38, name, "mid"))
        free = 0.0
        ends = sorted((height(line[max(line)]), broker) for broker, line in panel.items())
        for end, broker in ends:
            ink, points = f"c{brokers.index(broker)}", panel[broker].items()
            path = "L".join(f"{across[size]:.1f} {height(value):.1f}" for size, value in points)
            drawn.append(f'<path class="line {ink}" d="M{path}"/>')
            free = max(end + 4, free + LINE - 2)
            drawn.append(_text(right + 6, free, broker, ink))
    return _picture(title, bottom + 50, drawn)


def _ticks(least: float, most: float) -> list[float]:
    """Return the values of the series 1, 2, 5, 10, 20, ... from `least` to `most`."""
    steps = (digit * 10.0**power for power in count(-3) for digit in (1, 2, 5))
    return [tick for tick in takewhile(lambda tick: tick <= most, steps) if tick >= least]


def _short(size: int) -> str:
    return f"{size // 1000:,}k" if size >= 1000 else str(size)


def _text(x: float, y: float, words: str, ink: str = "") -> str:
    return f'<text class="{ink}" x="{x:.0f}" y="{y:.0f}">{escape(words)}</text>'


def _picture(title: str, height: float, drawn: list[str]) -> str:
    inks = "".join(f".c{n}{{fill:{ink};stroke:{ink}}}" for n, ink in enumerate(LIGHT))
    dark = "".join(f".c{n}{{fill:{ink};stroke:{ink}}}" for n, ink in enumerate(DARK))
    style = (
        "text{font:12px system-ui,sans-serif;fill:#24292f;stroke:none!important}"
        ".b{font-weight:600}.end{text-anchor:end}.mid{text-anchor:middle}.back{fill:#fff}"
        f".grid{{stroke:#8884}}{inks}.line{{fill:none;stroke-width:2}}"
        f"@media(prefers-color-scheme:dark){{text{{fill:#e6edf3}}.back{{fill:#0d1117}}{dark}"
        ".line{fill:none}}"
    )
    size = f'width="{WIDTH}" height="{height:.0f}" viewBox="0 0 {WIDTH} {height:.0f}"'
    head = (
        f'<svg xmlns="http://www.w3.org/2000/svg" {size} role="img"><title>{escape(title)}</title>'
    )
    back = '<rect class="back" width="100%" height="100%"/>'
    body = [_text(MARGIN, 26, title, "b"), *drawn]
    return "\n".join([head, f"<style>{style}</style>", back, *body, "</svg>"]) + "\n"
