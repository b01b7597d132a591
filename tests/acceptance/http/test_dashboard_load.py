"""The dashboard's slow log, busiest clients and costliest scripts."""

import dashboard
import pytest
from dashboard import expect_text
from harness import wait_for
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page

# The tables' clock and their next reading wait for `refresh`. The other panels keep the real clock:
# one that paces its requests would sleep for the length of a jump, and that timer would pass for ours.
MANUAL_REFRESH = """
    const [schedule, realNow] = [setTimeout, performance.now.bind(performance)];
    window.nowMs = 0;
    performance.now = () => (new Error().stack.includes("/load.js") ? nowMs : realNow());
    window.setTimeout = (run, delayMs, ...rest) =>
        [1500, 10_000].includes(delayMs)
            ? void (window.refreshTables = run)
            : schedule(run, delayMs, ...rest);
"""
COSTLY = "for i = 1, 1e7 do end"


def wait_for_tables(page):
    wait_for("the end of a refresh", lambda: page.evaluate("Boolean(window.refreshTables)"))


def open_tables(page, node):
    page.add_init_script(MANUAL_REFRESH)
    page.goto(node.url)
    wait_for_tables(page)


def refresh(page, seconds=10):
    page.evaluate(
        "ms => { const run = refreshTables; refreshTables = null; nowMs += ms; run(); }",
        seconds * 1000,
    )
    wait_for_tables(page)


def load_script(node, source):
    return node.call("SCRIPT", "LOAD", source).decode()


def test_slow_log_clients_and_scripts(page, node):
    costly = load_script(node, COSTLY)
    node.call("CONFIG", "SET", "slowlog-log-slower-than", 1000)
    page.set_viewport_size({"width": 360, "height": 740})
    open_tables(page, node)
    refresh(page)
    with node.connect() as first, node.connect() as second:
        first.pipeline(("CLIENT", "SETNAME", "<b>=first"), *[("PING",)] * 5000)
        first.call("EVAL", "return 1", 0)
        first.call("EVALSHA", costly, 0, b"<i>\xff")
        refresh(page)
        expect_text(page, "#slowlog", rf"{costly} 0 <i>\xff")
        expect_text(page, "#clients tr:first-child", "<b>=first")
        expect_text(page, "#scripts tr:first-child", costly)
        assert page.locator("html").evaluate("root => root.scrollWidth") <= 360

        second.pipeline(("CLIENT", "SETNAME", "second"), *[("PING",)] * 2000)
        refresh(page)
        expect_text(page, "#clients tr:first-child", "second")


@pytest.mark.parametrize("stopped", ["before the visit", "between readings", "in a hidden tab"])
def test_load_that_has_stopped_ranks_below_the_current_load(page, node, stopped):
    costly, cheap = load_script(node, COSTLY), load_script(node, "return 1")
    with node.connect() as past, node.connect() as current:
        if stopped != "before the visit":
            open_tables(page, node)
            refresh(page)
        past.pipeline(("CLIENT", "SETNAME", "past"), ("EVALSHA", costly, 0), *[("PING",)] * 50_000)
        if stopped == "before the visit":
            open_tables(page, node)
        else:
            refresh(page, 3600 if stopped == "in a hidden tab" else 10)
        if stopped != "between readings":
            expect(page.locator("#clients tr, #scripts tr")).to_have_count(0)
        current.pipeline(("CLIENT", "SETNAME", "current"), *[("EVALSHA", cheap, 0)] * 2000)
        refresh(page)
        expect(page.locator("#scripts td:first-child")).to_have_text([cheap, costly])
        expect(page.locator("#scripts td:nth-child(2)")).to_have_text(["200/s", "0/s"])
        expect_text(page, "#clients tr:first-child", "current")


def test_script_rates_start_again_with_the_counters(page, node):
    lines = ["scriptstat_f:calls=900,usec=9000000,usec_per_call=1"]
    page.route("**/scripts", lambda route: route.fulfill(body=lines[-1]))
    open_tables(page, node)
    lines.append("scriptstat_f:calls=50,usec=2000000,usec_per_call=1")
    refresh(page)
    expect(page.locator("#scripts td")).to_have_text(["f", "5/s", "200 ms/s", "40 ms"])


def test_busiest_clients_include_closed_connections(page, node):
    open_tables(page, node)
    for _ in range(20):
        node.pipeline(*[("GET", "k")] * 1000)
    wait_for("the connections to close", lambda: b"cmd=get" not in node.call("CLIENT", "LIST"))
    refresh(page)
    expect_text(page, "#clients tr:first-child", "Closed connections")

    with node.connect() as lasting:
        lasting.pipeline(("CLIENT", "SETNAME", "lasting"), *[("GET", "k")] * 20_000)
        refresh(page)
        expect_text(page, "#clients tr:first-child", "lasting")


def test_denied_tables_are_explained_and_not_retried(page, node):
    node.call("ACL", "SETUSER", "default", "-slowlog", "-client|list")
    open_tables(page, node)
    refresh(page)
    expect_text(page, "#slowlog-note", "a user with +slowlog|get")
    expect_text(page, "#clients-note", "a user with +client|list")
    expect_text(page, "#scripts-note", "no script")
    node.call("EVAL", "return 1", 0)
    refresh(page)
    expect(page.locator("#scripts tr")).to_have_count(1)
    assert [entry[:2] for entry in node.call("ACL", "LOG")] == [[b"count", 1]] * 2
