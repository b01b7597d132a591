"""bench/run's results as Markdown: what each server did, and ours against what is aimed at."""

import matrix
import ratios


def markdown(result):
    out = [
        f"Measured on {result['date']}, {result['machine']}; everything on that one machine, over the",
        f"loopback, data on one disk. `{result['command']}`: median (min–max) of {result['rounds']} interleaved runs.",
        f"Unless noted: {result['seconds']} s per run, {result['keys']:,} prefilled keys, 100-byte values, 50 clients on the leader.",
        "A bold ratio is the first column divided by that column. RSS is that of the largest process.",
        "Snapshots are the raftkv leader's over all rounds: completed during a run + completed after it.",
        "Valkey uses `appendfsync always`, no AOF rewriting and asynchronous replicas.",
        "",
    ]
    out += [f"- `{program}`: {version}" for program, version in result["versions"].items()]
    out += [ratios.table(name, rows).rstrip() for name, rows in result["groups"].items() if rows]
    if result["rows"]:
        out += ["", "## matrix", "", "Thousands of commands per second, and p50/p99 in milliseconds.", ""]
        out += throughput(result)
    if result["loaded"] or result["failover"]:
        out += ["", "## restart and failover", ""] + apart(result)
    if result["rows"] or result["loaded"] or result["failover"]:
        out += ["", "Ratio of raftkv to each other server, with targets:", ""] + targets(result)
    for name, failures in result["failed"].items():
        out += [line for why in failures for line in ("", f"FAILED: {name}: {why}")]
    for name, why in result["skipped"].items():
        out += ["", f"SKIPPED: {name}: {why}"]
    return "\n".join(out) + "\n"


def throughput(result):
    names = result["servers"]
    head = ["work"] + [word for name in names for word in (name, "p50/p99")]
    out = ["| " + " | ".join(head) + " |", "|---" * len(head) + "|"]
    for row, by in result["rows"].items():
        cells = [row] + [cell for name in names for cell in two_cells(by.get(name))]
        out.append("| " + " | ".join(cells) + " |")
    return out


def two_cells(figures):
    if figures is None:
        return "-", "-"
    errors = f" ({figures['errors']} errors)" if figures["errors"] else ""
    spread = "–".join(f"{rate / 1000:.1f}" for rate in figures["spread"])
    return f"{figures['per_second'] / 1000:.1f} ({spread}){errors}", f"{figures['p50']:.2f}/{figures['p99']:.2f}"


def apart(result):
    """What is measured apart from the rows."""
    names = result["servers"]
    keys = next((f"{one['keys']:,}" for one in result["loaded"].values()), "")
    lines = [
        (f"resident MiB with {keys} keys of 100 bytes, of the largest process", "loaded", "mib", "{:.0f}"),
        ("restart with these keys: seconds until every node serves a read", "loaded", "seconds", "{:.2f}"),
        ("`kill -9` of the leader to the next write, ms", "failover", "median_ms", "{:.1f}"),
        ("longest write when the leader is killed at 1,000 writes/s, ms", "kill", "longest_ms", "{:.0f}"),
        ("errors during these writes", "kill", "errors", "{}"),
    ]
    out = ["| | " + " | ".join(names) + " |", "|---" * (len(names) + 1) + "|"]
    for what, kind, figure, form in lines:
        values = [result[kind].get(name, {}).get(figure) for name in names]
        cells = ["-" if value is None else form.format(value) for value in values]
        if any(value is not None for value in values):
            out.append(f"| {what} | " + " | ".join(cells) + " |")
    return out


def targets(result):
    ours = result["servers"][0]
    peers = [matrix.ETCD, matrix.REDISRAFT, matrix.REDIS, matrix.PLAIN]
    peers = [peer for peer in peers if peer in result["servers"]]
    out = ["| work | figure | " + " | ".join(f"against {peer}" for peer in peers) + " |"]
    out.append("|---" * (len(peers) + 2) + "|")
    for row, figure, aims in matrix.TARGETS:
        mine = figure_of(result, row, figure, ours)
        cells = []
        for peer in peers:
            theirs = figure_of(result, row, figure, peer)
            if peer not in aims:
                cells.append("")
            elif mine is None or not theirs:
                cells.append(f"not measured (target: {aim(figure, aims[peer])})")
            else:
                cells.append(verdict(figure, mine / theirs, aims[peer]))
        if any(cells):
            out.append(f"| {row} | {matrix.FIGURES[figure]} | " + " | ".join(cells) + " |")
    return out


def figure_of(result, row, figure, server):
    if row in ("memory", "restart"):
        return result["loaded"].get(server, {}).get(figure)
    if row == "failover":
        return result["failover"].get(server, {}).get(figure)
    return result["rows"].get(row, {}).get(server, {}).get(figure)


def aim(figure, target):
    return f"{'at least' if figure == 'per_second' else 'at most'} {target:g}"


def verdict(figure, ratio, target):
    is_met = ratio >= target if figure == "per_second" else ratio <= target
    return f"{'**' if is_met else ''}{ratio:.2g}{'**' if is_met else ''} (target: {aim(figure, target)})"
