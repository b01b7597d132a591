"""Rows of samples, rendered as Markdown tables and an SVG plot of ratios."""

from dataclasses import dataclass, field
from statistics import median

RATE = "k/s"


@dataclass
class Row:
    """Ratios divide the first column by another, round by round; `target` applies to `baseline`."""

    name: str
    unit: str
    samples: dict[str, list[float]]
    baseline: str = ""
    target: float = 0
    note: str = ""
    # Summed over the first column's runs: completed during a run, and completed after it.
    snapshots: list[int] = field(default_factory=list)
    # An absolute target: the most that any sample of the first column may be.
    limit: float | None = None

    def ratios(self, column: str) -> list[float]:
        ours, theirs = next(iter(self.samples.values()), []), self.samples.get(column, [])
        # After a failed run, the remaining samples no longer pair up.
        if ours is theirs or len(ours) != len(theirs):
            return []
        return [one / other for one, other in zip(ours, theirs, strict=True) if other > 0]

    def ratio(self, column: str) -> float | None:
        return median(ratios) if (ratios := self.ratios(column)) else None

    def cell(self, column: str) -> str:
        if not (values := self.samples.get(column)):
            return "FAILED" if column in self.samples else "-"
        middle, low, high = (f"{x:.3g}" if x < 100 else f"{x:.0f}" for x in (median(values), min(values), max(values)))
        text = f"{middle} ({low}–{high})" if len(values) > 1 else middle
        if not (ratios := self.ratios(column)):
            return text
        spread = f" ({min(ratios):.2f}–{max(ratios):.2f})" if len(ratios) > 1 else ""
        return f"{text}, **{median(ratios):.2f}x**{spread}"

    def verdict(self) -> str:
        if self.limit is not None and (values := next(iter(self.samples.values()), [])):
            return f"≤ {self.limit:g}: {'met' if max(values) <= self.limit else 'missed'}"
        if not self.target or (ratio := self.ratio(self.baseline)) is None:
            return ""
        sign, met = ("≥", ratio >= self.target) if self.unit == RATE else ("≤", ratio <= self.target)
        return f"{sign} {self.target:g}x {self.baseline}: {'met' if met else 'missed'}"


def table(title: str, rows: list[Row]) -> str:
    columns = list(dict.fromkeys(column for row in rows for column in row.samples))
    lines = [["workload", "unit", *columns, "target", "snapshots", "notes"], ["---"] * (len(columns) + 5)]
    for row in rows:
        snapshots = " + ".join(map(str, row.snapshots))
        lines.append([row.name, row.unit, *map(row.cell, columns), row.verdict(), snapshots, row.note])
    return f"\n## {title}\n\n" + "".join(f"| {' | '.join(line)} |\n" for line in lines)


def plot(rows: list[Row], peers: list[str]) -> str:
    """Draw one bar per row and peer. Latency ratios are inverted so that longer is always better."""
    bars = [
        (70 + 44 * index + 17 * number, number, ratio if row.unit == RATE else 1 / ratio)
        for index, row in enumerate(rows)
        for number, peer in enumerate(peers)
        if (ratio := row.ratio(peer))
    ]
    left, height, colours = 200, 90 + 44 * len(rows), ["#235789", "#b86e00"]
    scale = 460 / max([1, *(ratio for _, _, ratio in bars)])
    out = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 720 {height}" font-family="sans-serif" font-size="12">',
        f'<rect width="720" height="{height}" fill="white"/>',
        '<text x="20" y="24" font-size="14">Speed of raftkv, 3 nodes: above 1 is faster (latencies inverted)</text>',
        f'<path d="M{left + scale:.0f} 62V{height - 24}" stroke="#999" stroke-dasharray="4"/>',
        f'<text x="{left + scale:.0f}" y="{height - 10}" text-anchor="middle">1</text>',
    ]
    for number, peer in enumerate(peers):
        out.append(f'<text x="{left + 200 * number}" y="50" fill="{colours[number]}">against {peer}</text>')
    for index, row in enumerate(rows):
        out.append(f'<text x="{left - 10}" y="{90 + 44 * index}" text-anchor="end">{row.name}</text>')
    for y, number, ratio in bars:
        out.append(f'<rect x="{left}" y="{y}" width="{ratio * scale:.0f}" height="15" fill="{colours[number]}"/>')
        out.append(f'<text x="{left + ratio * scale + 5:.0f}" y="{y + 12}">{ratio:.2f}</text>')
    return "\n".join([*out, "</svg>\n"])
