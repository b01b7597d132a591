"""The dashboard's memory by prefix."""

import json
import re

import dashboard
import pytest
from dashboard import click, expect_keys, expect_text, hold_listings
from harness import KIB, MIB
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page


def memory_row(page, name):
    """The key count and the size."""
    row = page.locator("#memory tr", has=page.get_by_text(name, exact=True))
    return row.locator("td").all_inner_texts()[1:3]


def parse_bytes(text):
    *_, number, unit = text.split()
    return float(number) * {"B": 1, "KiB": KIB, "MiB": MIB}[unit]


def test_memory_by_prefix_agrees_with_the_servers_sizes(page, node):
    values = [f"element-{number:04}" for number in range(2000)]
    groups = {
        "celery-task-meta-*": [
            ("SET", f"celery-task-meta-{task:08x}-0a", "v" * 90, "EX", 600) for task in range(40)
        ],
        "bull:mail:*": [("HSET", f"bull:mail:{job}", "data", "v" * 300) for job in range(600)],
        "bull:sms:*": [("HSET", f"bull:sms:{job}", "data", "v" * 20) for job in range(600)],
        "list": [("RPUSH", "list", *values)],
        "set": [("SADD", "set", *values)],
        "zset": [("ZADD", "zset", *(part for value in values for part in (1, value)))],
        "stream": [("XADD", "stream", "*", "field", value) for value in values[:300]],
    }
    for commands in groups.values():
        node.pipeline(*commands)
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", re.compile(r"Complete: .* 1,244 keys"))
    click(page, "bull:*")
    for name, commands in groups.items():
        keys = {command[1] for command in commands}
        pages = node.pipeline(*(("KLIST", key, 1, "NOVALUES", "DETAILS") for key in keys))
        usage = sum(item[6] for _, (item,), _ in pages)
        count, size = memory_row(page, name)
        is_exact = commands[0][0] == "SET"
        assert (count, size.startswith("≈")) == (str(len(keys)), not is_exact)
        assert parse_bytes(size) == pytest.approx(usage, rel=0.01), name
    click(page, "Browse zset")
    expect_keys(page, "zset")


def test_memory_counts_a_few_large_hashes_among_many_small_ones(page, node):
    node.pipeline(*(("HSET", f"user:{number:04}", "name", "v") for number in range(1200)))
    for number in (100, 700, 1100):
        node.call("HSET", f"user:{number:04}", "name", b"v" * MIB)
        node.call("SET", f"user:{number:04}:photo", b"v" * MIB)
    fields = [part for field in range(500) for part in (field, b"v" * 4096)]
    node.call("HSET", "user:0900", *fields)
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", "Complete: ≈ 8.1 MiB in 1,203 keys")


def test_memory_scan_can_be_stopped(page, node):
    node.fill(2500, b"v")
    page.goto(node.url)
    hold_listings(page, "key:001999")
    page.fill("#memory-prefix", "key:*")
    click(page, "Measure")
    expect_text(page, "#memory-status", re.compile("Measuring.* 2,000 keys"))
    with page.expect_event("requestfailed", lambda request: "after=" in request.url):
        click(page, "Stop measuring")
    expect_text(page, "#memory-status", "Incomplete, without the keys after key:001999")
    assert memory_row(page, "Other keys")[0] == "1,990"
    page.select_option("#memory-database", "1")
    expect(page.locator("#memory tr")).to_have_count(0)
    click(page, "Measure")
    expect_text(page, "#memory-status", "Complete: 0 B in 0 keys")


def test_memory_starts_from_all_permitted_databases(page, node):
    node.pipeline(("SET", "small", 1), ("SELECT", 3), *[("RPUSH", "queue", b"v" * MIB)] * 30)
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", "Complete: ≈ 30 MiB in 2 keys")
    names = page.locator("#memory .prefix").filter(has_not_text="Not accounted for")
    expect(names).to_have_text(["db 3", "queue", "db 0"])
    click(page, "Browse queue")
    expect_keys(page, "queue")
    click(page, "db 0")
    expect(names).to_have_text(["db 3", "queue", "db 0", "small"])

    node.call("ACL", "SETUSER", "default", "-select", "+select|3")
    click(page, "Measure")
    expect_text(page, "#memory-status", re.compile("without db 1, db 2, db 4, .* 30 MiB in 2 keys"))


def test_memory_of_a_collection_does_not_depend_on_its_first_elements(page, node):
    values = [f"{number:05}" + "v" * (0 if number < 100 else 2000) for number in range(2100)]
    node.pipeline(
        ("RPUSH", "list", *values),
        ("SADD", "set", *values),
        ("HSET", "hash", *(part for value in values for part in (value[:5], value))),
        ("ZADD", "zset", *(part for value in values for part in (1, value))),
        *(("XADD", "stream", "*", "field", value) for value in values),
    )
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", "Complete")
    for key in ("list", "set", "hash", "zset", "stream"):
        shown = parse_bytes(memory_row(page, key)[1])
        # A sorted set stores each member twice.
        assert 1 <= shown / sum(map(len, values)) / (2 if key == "zset" else 1) < 1.5, key


def test_memory_shows_what_the_keys_do_not_account_for(page, node):
    node.pipeline(("SET", "a", b"v" * MIB), ("SET", "b", b"v" * MIB))
    node.pipeline(*[("LEASE", "GRANT", 6_000_000)] * 5000)
    keys = sum(node.call("MEMORY", "USAGE", key) for key in "ab")
    total = json.loads(node.call("RAFT", "REPORT", "STATS"))["memory_used_bytes"]
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", "Complete")
    shown = parse_bytes(memory_row(page, "Not accounted for")[1])
    assert shown == pytest.approx(total - keys, rel=0.01)
    shares = page.locator("#memory td:nth-child(4)").all_inner_texts()
    assert float(shares[0][:-1]) + float(shares[-1][:-1]) == pytest.approx(100, abs=0.11)

    page.fill("#memory-prefix", "a")
    click(page, "Measure")
    expect_text(page, "#memory-status", re.compile(r"1 MiB in 1 key.*1\.\d MiB is outside"))
    expect(page.locator("#memory .prefix")).to_have_text(["db 0", "a"])


def test_memory_says_when_the_total_is_lower_or_unknown(page, node):
    node.call("SET", "k", b"v" * MIB)
    stats = json.loads(node.call("RAFT", "REPORT", "STATS")) | {"memory_used_bytes": MIB // 2}
    page.route("**/stats", lambda route: route.fulfill(json=stats))
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#memory-status", "counts only 512 KiB")
    expect(page.locator("#memory .prefix")).to_have_text(["db 0", "k"])

    denied = {"error": {"code": "forbidden", "message": "no permission"}}
    page.route("**/stats", lambda route: route.fulfill(status=403, json=denied))
    click(page, "Measure")
    expect_text(page, "#memory-status", re.compile("Complete.*total is unknown. Access denied"))
