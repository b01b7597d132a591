"""The dashboard's status, keys and login. The files test_dashboard_*.py cover its other parts."""

import json
import re
import shlex
from contextlib import ExitStack

import dashboard
import pytest
from dashboard import (
    acquire,
    click,
    decline,
    edit,
    expect_keys,
    expect_text,
    hold_listings,
    intercept_write,
    join_queue,
    list_locks,
    log_in,
    submit,
)
from harness import MIB, STOPWATCH, encode, paused, wait_for
from playwright.sync_api import expect

pytestmark = dashboard.needs_chromium
context, node, page = dashboard.context, dashboard.node, dashboard.page

# Logging out gives up on another node when a test calls `giveUp`, not after 4 s.
MANUAL_GIVE_UP = """
    const schedule = setTimeout;
    window.setTimeout = (run, delayMs, ...rest) =>
        delayMs === 4000 ? void (window.giveUp = run) : schedule(run, delayMs, ...rest);
"""
# Values, each with the encoding in which the editor opens it.
AWKWARD_VALUES = {
    b"": "text",
    b"\nfirst\n\tlast \n": "text",
    rb'{"path":"C:\\new\x41","text":"a\nb"}': "text",
    b"</textarea><img src=x>&amp;": "text",
    "\ufeff日本\u00a0\u2028😀".encode(): "text",
    b"long " * 20_000: "text",
    b"one\r\ntwo\r\n": "crlf",
    b"lone\rreturn": "escaped",
    b"mixed\r\nends\n\\x41\r\r\n": "escaped",
    b"nul\0\x1b[0m": "escaped",
    b"caf\xe9\r\n": "base64",
    bytes(range(256)): "base64",
}


def paste(page, text):
    page.evaluate("text => navigator.clipboard.writeText(text)", text)
    page.press("#value", "Control+v")


def lose_response(route):
    route.fetch()
    route.abort()


@pytest.mark.slow
@pytest.mark.measures
def test_failover_and_unreachable_node(page, new_cluster):
    leader, follower, _ = new_cluster(3).start().leader_first()
    page.goto(follower.url)
    expect_text(page, "#health", "3 of 3 reachable")
    row = page.locator("#members tr", has_text=f"node {leader.id}")
    expect(row).to_contain_text("leader")
    expect_text(page, "#status", "healthy 3 of 3 members ok; the cluster survives 1 more failure")

    leader.kill()
    expect(row).to_contain_text("unreachable", timeout=1000 if STOPWATCH else None)
    expect_text(page, "#members", "leader")
    expect_text(page, "#events", re.compile(f"node [^{leader.id}] became leader"))
    expect_text(page, "#status strong", "degraded")
    expect_text(page, "#status", f"--replace {leader.id}")
    follower.call("SET", "survivor", 1)
    expect_keys(page, "survivor")

    follower.kill()
    expect_text(page, "#offline", "This node is unreachable")
    expect(page.locator("#status")).to_be_hidden()
    follower.start()
    follower.wait_healthy()
    expect(page.locator("#offline")).to_be_hidden()
    expect_keys(page, "survivor")


@pytest.mark.slow
def test_paused_members_and_lost_quorum(page, new_cluster):
    leader, first, second = new_cluster(3).start().leader_first()
    page.goto(leader.url)
    cells = page.locator("#members tr", has_text=f"node {first.id}").locator("td")
    expect(cells.last).to_have_text("0")
    with paused([first]):
        expect(cells).to_contain_text(["unreachable", "\N{EN DASH}"])
        expect_text(page, "#health", "2 of 3 reachable")
        expect(page.locator("#events .bad")).to_contain_text([f"node {first.id} is unreachable"])
        with paused([second]):
            expect_text(page, "#health", "No leader")
            expect(page.locator("#events .bad")).to_contain_text(["unavailable: "])
    expect_text(page, "#health", "3 of 3 reachable")
    expect(page.locator("#events .good")).to_contain_text(["this node is available again"])


@pytest.mark.slow
def test_long_script_and_reached_limit_are_not_green(page, node):
    def expect_health(text, tone):
        expect(page.locator(f"#health.{tone}")).to_have_text(text)
        expect(page.locator(f"#status strong.{tone}")).to_have_text("healthy")

    page.goto(node.url)
    node.connect().sendall(encode(("EVAL", "while true do end", 0)))
    expect_health("Long script", "warn")
    node.call("SCRIPT", "KILL")
    expect_health("1 of 1 reachable", "good")
    node.pipeline(("PSUBSCRIBE", *range(5000)))
    expect_health("Limit reached", "warn")
    expect(page.locator("#status .badge.warn")).to_have_text("Note")


def test_editing_is_compare_and_swap_and_keeps_ttl(page, node):
    page.goto(node.url)
    click(page, "New key")
    page.fill("#key", "config")
    page.fill("#value", "first")
    page.fill("#ttl", "600")
    submit(page)
    expect_text(page, "#keys", re.compile(r"10m 0s|9m \d+s"))
    click(page, "config")
    value = page.locator("#value")
    expect(value).to_have_value("first")
    node.call("SET", "config", "live", "KEEPTTL")
    expect(value).to_have_value("live")

    value.fill("draft")
    node.call("SET", "config", "theirs", "KEEPTTL")
    expect_text(page, "#editor-error", "Another client")
    expect(page.locator("#current-value")).to_have_text("theirs")
    expect(page.locator("#save")).to_be_disabled()
    click(page, "Discard draft")
    expect(value).to_have_value("theirs")
    value.fill("merged")
    submit(page)
    assert node.call("GET", "config") == b"merged"
    assert 500 < node.call("TTL", "config") <= 600

    click(page, "config")
    expect(value).to_have_value("merged")
    submit(page, "Delete")
    expect_keys(page)


@pytest.mark.slow
def test_markup_and_binary_data_round_trip(page, node):
    cases = {
        "<script>": (b"<script>", b'</textarea><img src=x>{"revision":1}'),
        r"\xff\x00\\": (b"\xff\0\\", bytes(range(256))),
        "a/../b?c#% +": (b"a/../b?c#% +", b"one\r\ntwo"),
        "é": ("é".encode(), "\ufeff日本\n".encode()),
    }
    node.pipeline(*(("SET", key, value, "EX", 600) for key, value in cases.values()))
    assert "default-src 'none'" in page.goto(node.url).headers["content-security-policy"]
    for label, (key, value) in cases.items():
        click(page, label)
        page.fill("#ttl", "0")
        submit(page)
        assert node.pipeline(("GET", key), ("TTL", key)) == [value, -1]
    expect(page.locator("body script, dialog img")).to_have_count(0)
    page.fill("#search", r"\xff")
    expect_keys(page, r"\xff\x00\\")


@pytest.mark.slow
def test_editing_changes_only_the_edited_bytes(page, node):
    node.pipeline(*(("SET", f"k{index}", value) for index, value in enumerate(AWKWARD_VALUES)))
    page.goto(node.url)
    for index, (value, encoding) in enumerate(AWKWARD_VALUES.items()):
        edit(page, f"k{index}")
        expect(page.locator("#encoding")).to_have_value(encoding)
        for other in ("base64", "crlf", "text", "escaped", encoding.replace("base64", "escaped")):
            page.select_option("#encoding", other)
        for key in ("Control+End", "!", "Enter"):
            page.press("#value", key)
        submit(page)
        assert node.call("GET", f"k{index}") == value + (b"!\r\n" if encoding == "crlf" else b"!\n")


@pytest.mark.slow
def test_pasted_text_is_saved_exactly(page, node):
    node.call("SET", "k", "lone\r")
    page.goto(node.url)
    for value in [it for it, encoding in AWKWARD_VALUES.items() if it and encoding != "base64"]:
        edit(page, "k")
        page.press("#value", "Control+a")
        paste(page, value.decode())
        submit(page)
        assert node.call("GET", "k") == value

    edit(page, "k")
    page.fill("#value", "a\nb")
    page.press("#value", "ArrowLeft")
    paste(page, "\\\r\n")
    page.keyboard.type("!")
    submit(page)
    assert node.call("GET", "k") == b"a\n\\\r\n!b"


@pytest.mark.slow
def test_text_that_is_cut_or_inserted_keeps_its_line_breaks(page, node):
    page.goto(node.url)
    click(page, "New key")
    page.fill("#key", "k")
    page.focus("#value")
    page.keyboard.insert_text("a\r\nb\r\n")
    for key in ("Control+a", "Control+x", "Control+v", "Control+v"):
        page.press("#value", key)
    submit(page)
    assert node.call("GET", "k") == b"a\r\nb\r\n" * 2


@pytest.mark.slow
def test_collections_show_text_unaltered_and_mark_other_bytes(page, node):
    # Only its mark tells the byte 0xff from the last of these texts.
    texts = [r'{"a":"b\n\"c\\"}', "one\r\ntwo\n\t", "<i>é</i>", "", "x" * 5000, r"\xff"]
    shown = {text.encode(): (text, []) for text in texts} | {
        b"\xff": (r"\xff", [r"\xff"]),
        "\ufeffé\r\\\0".encode(): (r"\xef\xbb\xbfé\x0d\\x00", [r"\xef\xbb\xbf", r"\x0d", r"\x00"]),
    }
    node.call("RPUSH", "list", *shown)
    node.call("XADD", "stream", "*", *(part for value in shown for part in ("field", value)))
    page.goto(node.url)
    for key, selector in {"list": "#elements td", "stream": "#entries dd"}.items():
        edit(page, key)
        cells = page.locator(selector)
        expect(cells).to_have_count(len(shown))
        found = [(it.text_content(), it.locator(".bytes").all_inner_texts()) for it in cells.all()]
        assert found == list(shown.values())
        click(page, "Close")


@pytest.mark.slow
def test_draft_survives_every_conflict(page, node):
    node.call("SET", "k", "first")
    page.goto(node.url)
    edit(page, "k")
    page.fill("#value", "draft")
    node.call("DEL", "k")
    expect_text(page, "#editor-error", "no longer exists")
    node.call("HSET", "k", "field", 1)
    expect_text(page, "#current-title", "hash")
    expect(page.locator("#overwrite")).to_be_disabled()
    node.call("SET", "k", "theirs")
    expect_text(page, "#current-value", "theirs")
    submit(page, "Overwrite")
    assert node.call("GET", "k") == b"draft"

    click(page, "New key")
    page.fill("#key", "k")
    page.fill("#value", "new")
    click(page, "Save")
    expect_text(page, "#editor-error", "already exists")
    expect_text(page, "#current-value", "draft")
    page.fill("#key", "other")
    submit(page)
    assert node.call("MGET", "k", "other") == [b"draft", b"new"]


@pytest.mark.slow
def test_applied_write_is_not_reported_as_a_conflict(page, node):
    def resend(route):
        """A browser does this by itself if a reused connection closes without a response."""
        route.fetch()
        route.continue_()

    page.goto(node.url)
    for fault in (lose_response, resend):
        page.unroute_all()
        intercept_write(page, fault)
        click(page, "New key")
        page.fill("#key", "k")
        submit(page)
        edit(page, "k")
        page.fill("#value", "mine")
        page.fill("#ttl", "6000")
        submit(page)
        assert node.call("GET", "k") == b"mine"
        edit(page, "k")
        submit(page, "Delete")
        expect_keys(page)


@pytest.mark.slow
def test_save_in_doubt_is_settled_without_losing_later_edits(page, node):
    def time_out(route):
        route.fulfill(status=504, json={"error": {"code": "indoubt", "message": "timed out"}})

    node.call("SET", "k", "first")
    page.goto(node.url)
    intercept_write(page, time_out)
    edit(page, "k")
    page.fill("#value", "second")
    click(page, "Save")
    expect_text(page, "#editor-error", "may have been applied")
    page.fill("#value", "third")
    node.call("SET", "k", "second")
    expect_text(page, "#editor-error", "earlier write was applied")
    expect(page.locator("#value")).to_have_value("third")

    # The same value without the TTL is not the result of this save.
    page.fill("#ttl", "6000")
    click(page, "Save")
    expect_text(page, "#editor-error", "may have been applied")
    node.call("SET", "k", "third")
    expect_text(page, "#current-value", "third")
    expect_text(page, "#editor-error", "may have been applied")


@pytest.mark.slow
def test_key_that_changes_before_every_write_can_be_overwritten_and_deleted(page, node):
    def change_first(route):
        node.call("INCR", "hot")
        route.continue_()

    node.call("SET", "hot", 1)
    page.goto(node.url)
    intercept_write(page, change_first)
    edit(page, "hot")
    page.fill("#value", "-100")
    click(page, "Save")
    expect_text(page, "#editor-error", "Another client")
    submit(page, "Overwrite")
    assert node.call("GET", "hot") == b"-100"

    edit(page, "hot")
    page.answers += [True, False]
    click(page, "Delete")
    expect(page.locator("#value")).to_have_value("-99")
    submit(page, "Delete")
    assert node.call("EXISTS", "hot") == 0


@pytest.mark.slow
def test_keys_of_every_kind_can_be_opened_and_deleted(page, node):
    keys = {
        "(empty key)": b"",
        ".": b".",
        "..": b"..",
        r"a\x0d\x0a\x00": b"a\r\n\0",
        "x" * 200 + "…": b"x" * 8000,
        r"\xef\xbb\xbfbom": "\ufeffbom".encode(),
    }
    node.pipeline(*(("SET", key, name) for name, key in keys.items()))
    page.goto(node.url)
    for index, (name, key) in enumerate(keys.items()):
        # A row that moves between aiming and clicking would open another key.
        expect_keys(page, *list(keys)[index:])
        edit(page, name)
        expect(page.locator("#value")).to_have_value(name)
        submit(page, "Delete")
        assert node.call("EXISTS", key) == 0


@pytest.mark.slow
def test_large_revision_stays_exact(page, node):
    revision = 2**53 + 1
    item = {"key": "k", "type": "string", "size": 1, "value": "v", "revision": revision}
    page.route(
        re.compile(r"/kv\?"), lambda route: route.fulfill(json={"revision": 0, "items": [item]})
    )
    page.goto(node.url)
    expect_text(page, "#keys", str(revision))
    click(page, "k")
    with page.expect_request(lambda request: request.method == "PUT") as put:
        click(page, "Save")
    assert put.value.headers["if-match"] == f'"{revision}"'


@pytest.mark.slow
def test_editor_asks_before_it_ends_a_lock(page, node):
    node.call("SET", "plain", 1)
    page.goto(node.url)
    edit(page, "plain")
    submit(page)
    assert page.questions == []

    node.call("SET", "lock", "holder")
    edit(page, "lock")
    # The key becomes a lock while the editor is open.
    with join_queue(node, "lock", b"waiter"):
        before = node.call("GETREV", "lock")
        page.fill("#value", "draft")
        assert re.search("owner holder.*1 waiter.*new token, which ends it", decline(page, "Save"))
        assert "Deleting a lock ends it" in decline(page, "Delete")
        expect(page.locator("#value")).to_have_value("draft")
        assert node.call("GETREV", "lock") == before
        submit(page)
        assert node.call("GET", "lock") == b"draft"


@pytest.mark.slow
def test_overwrite_asks_about_a_lock_that_was_taken_meanwhile(page, node):
    def take_first(route):
        node.call("DEL", "k")
        acquire(node, "k", "holder")
        route.continue_()

    node.call("SET", "k", "first")
    page.goto(node.url)
    edit(page, "k")
    page.fill("#value", "draft")
    node.call("SET", "k", "second")
    page.route(re.compile("/kv/"), take_first, times=1)
    assert re.search("(?s)owner holder.*whatever it holds", decline(page, "Overwrite"))
    assert node.call("GET", "k") == b"holder"


@pytest.mark.slow
def test_save_keeps_the_lease_whatever_happens_to_the_ttl(page, node):
    lease = 2**63 - 1
    acquire(node, "service", "first", lease)
    page.goto(node.url)
    for ttl, has_ttl in [("", False), ("3000", True), ("", True), ("0", False)]:
        edit(page, "service")
        page.fill("#value", f"ttl {ttl}")
        page.fill("#ttl", ttl)
        submit(page)
        assert "keeps its lease" in page.questions.pop()
        _, value, _, _, kept, _ = node.call("LOCKINFO", "service")
        assert (value.decode(), int(kept)) == (f"ttl {ttl}", lease)
        assert (node.call("TTL", "service") > 0) == has_ttl
    node.call("LEASE", "REVOKE", lease)
    expect_keys(page)


@pytest.mark.slow
def test_user_who_may_not_see_locks_is_warned_and_can_still_save(page, node):
    acquire(node, "k", "holder")
    node.call("ACL", "SETUSER", "default", "-lockinfo", "-locklist")
    page.goto(node.url)
    list_locks(page)
    expect_text(page, "#locks-status", "Access denied")
    edit(page, "k")
    page.fill("#value", "saved")
    submit(page)
    assert "Cannot check whether k is a lock" in page.questions[0]
    assert node.call("GET", "k") == b"saved"
    assert node.call("LEASE", "REVOKE", 7) == 1


def check_etcd_tiles(page, node):
    """They appear with the first write, and the longest revision fits on one line."""
    values = page.locator("#summary div", has_text="etcd").locator("dd")
    expect(values).to_have_count(0)
    for key in ("YQ==", "Yg==", "Yg=="):
        page.request.post(f"{node.url}/v3/kv/put", data={"key": key}, fail_on_status_code=True)
    expect_text(page, "#summary", re.compile(r"etcd keys2etcd data[1-9][\d.]* (Ki)?Betcd revision4$"))

    revision = 10**14 - 1
    stats = page.request.get(f"{node.url}/stats").json() | {"etcd_revision": revision}
    page.route("**/stats", lambda route: route.fulfill(json=stats))
    expect(values.last).to_have_text(str(revision))
    assert values.last.bounding_box()["height"] == values.first.bounding_box()["height"]
    assert page.locator("html").evaluate("root => root.scrollWidth") <= page.viewport_size["width"]


@pytest.mark.slow
def test_paging_search_and_tiles_on_a_narrow_screen(page, node):
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(node.url)
    expect_text(page, "#summary", "Keys")
    node.fill(51)
    node.call("SET", "x" * 150, 1)
    click(page, "Next")
    expect_keys(page, "key:000050", "x" * 150)
    assert page.locator("html").evaluate("root => root.scrollWidth") <= 360
    page.fill("#search", "key:000007")
    expect_keys(page, "key:000007")
    check_etcd_tiles(page, node)


@pytest.mark.slow
def test_forbidden_routes_leave_other_panels_working(page, node):
    denied = {"error": {"code": "forbidden", "message": "no permission"}}
    page.route(re.compile("/stats|/watch"), lambda route: route.fulfill(status=403, json=denied))
    page.goto(node.url)
    expect_text(page, "#stats-error", "Access denied")
    expect_text(page, "#members", "leader")
    expect_text(page, "#page", "No keys")
    node.call("SET", "polled", 1)
    expect_keys(page, "polled")


@pytest.mark.slow
def test_database_selector(page, node):
    assert node.pipeline(("SET", "zero", 0), ("SELECT", 3), ("SET", "three", 3)) == ["OK"] * 3
    page.goto(node.url)
    expect_keys(page, "zero")
    page.select_option("#database", "3")
    expect_keys(page, "three")
    click(page, "three")
    submit(page, "Delete")
    expect_keys(page)


@pytest.mark.slow
def test_collections_can_be_viewed_and_deleted(page, node):
    node.call("HSET", "hash", "<b>", b"\xff")
    node.call("RPUSH", "list", *range(101))
    node.call("SADD", "set", "member")
    node.call("ZADD", "zset", "1.5", "member")
    page.goto(node.url)
    cells = page.locator("#elements td")
    for key, expected in {
        "list": [str(number) for number in range(100)],
        "set": ["member"],
        "zset": ["member", "1.5"],
    }.items():
        click(page, key)
        expect(cells).to_have_text(expected)
        click(page, "Close")
    click(page, "hash")
    expect(cells).to_have_text(["<b>", r"\xff"])
    expect(page.locator("#save")).to_be_hidden()
    node.call("HSET", "hash", "<b>", "live")
    expect(cells).to_have_text(["<b>", "live"])
    submit(page, "Delete")
    assert node.call("EXISTS", "hash") == 0


@pytest.mark.slow
def test_login_and_logout(page, node):
    password = "pä:ss"
    node.call("CONFIG", "SET", "requirepass", password)
    page.goto(node.url)
    log_in(page, "wrong")
    expect_text(page, "#login-error", "Wrong user or password")
    with page.expect_response(lambda response: "/watch" in response.url and response.ok):
        log_in(page, password)
    node.pipeline(("AUTH", password), ("SET", "secret", 1))
    expect_keys(page, "secret")
    click(page, "Log out")
    expect(page.locator("#login")).to_be_visible()
    expect_keys(page)


@pytest.mark.slow
def test_login_survives_a_reload_until_logout(page, context, node):
    node.pipeline(("SET", "secret", 1), ("CONFIG", "SET", "requirepass", "password"))
    page.goto(node.url)
    log_in(page, "password")
    expect_keys(page, "secret")
    page.reload()
    expect_keys(page, "secret")
    assert context.cookies() == []
    assert page.evaluate("Object.keys(localStorage)") in ([], ["raftkv.logout"])

    with context.new_page() as other:
        other.goto(node.url)
        log_in(other, "password")
        expect_keys(other, "secret")
        click(other, "Log out")
        for tab in (other, page):
            expect(tab.locator("#login")).to_be_visible()
            assert tab.evaluate("sessionStorage.length") == 0


@pytest.mark.slow
def test_logout_covers_every_node_and_names_those_it_missed(page, context, new_cluster):
    first, second, third = new_cluster(3).start().nodes
    first.call("ACL", "SETUSER", "<b>é", "on", ">password", "~*", "+@all")
    first.call("CONFIG", "SET", "requirepass", "other")

    def visit(tab, node):
        wait_for("the user", lambda: node.connect("<b>é", "password").call("PING"))
        tab.goto(node.url)
        tab.fill("#user", "<b>é")
        log_in(tab, "password")
        expect(tab.locator("#whoami")).to_have_text("Logged in as <b>é")
        expect(tab.locator("#members a")).to_have_count(2)

    page.add_init_script(MANUAL_GIVE_UP)
    with context.new_page() as other:
        visit(other, second)
        visit(page, second)
        visit(page, first)
        third.kill()
        with context.expect_event("requestfailed", lambda it: it.url.startswith(third.url)):
            click(page, "Log out")
        page.evaluate("giveUp()")
        expect_text(page, "#logout-error", f"Could not log out of {third.http_address}.")
        page.goto(second.url)
        for tab in (page, other):
            expect(tab.locator("#login")).to_be_visible()
            assert tab.evaluate("sessionStorage.length") == 0


@pytest.mark.slow
def test_search_and_database_survive_a_reload(page, node):
    node.pipeline(("SELECT", 3), ("MSET", b"a&b=#% +\xff1", 1, "other", 1))
    page.goto(node.url)
    page.select_option("#database", "3")
    page.fill("#search", r"a&b=#% +\xff?")
    page.reload()
    expect(page.locator("#search")).to_have_value(r"a&b=#% +\xff?")
    expect_keys(page, r"a&b=#% +\xff1")
    page.goto(f"{node.url}/#db=3&search=o")
    expect_keys(page, "other")


@pytest.mark.slow
def test_full_last_page_offers_no_next_page(page, node):
    node.fill(1500, b"v")
    page.goto(node.url)
    for search, first in {"key:0000[0-4]?": 0, "*:0000[5-9]?": 50}.items():
        page.fill("#search", search)
        expect_keys(page, *(f"key:{number:06}" for number in range(first, first + 50)))
        expect(page.locator("#next")).to_be_disabled()


@pytest.mark.slow
def test_rejected_password_is_forgotten(page, node):
    node.call("CONFIG", "SET", "requirepass", "old")
    page.goto(node.url)
    log_in(page, "old")
    expect_text(page, "#members", "leader")
    node.connect("old").call("CONFIG", "SET", "requirepass", "new")
    expect_text(page, "#login-error", "Wrong user or password")
    assert page.evaluate("sessionStorage.length") == 0


@pytest.mark.slow
def test_glob_search_agrees_with_keys(page, node):
    names = ["a*b", "a[1]", "a" * 60, "axb", "user", "user:1", "user:1:cart", "user:22", "user:x"]
    node.pipeline(*(("SET", name, 1) for name in names))
    page.goto(node.url)
    patterns = ["user:*", "*:cart", "user:?", "user:[^0-9]", "*[2-1]", r"a\*?", "a?b", r"*\[1\]"]
    for pattern in [*patterns, "a*" * 20 + "b", "user:[x1"]:
        page.fill("#search", pattern)
        expect_keys(page, *sorted(key.decode() for key in node.call("KEYS", pattern)))
    node.call("DEL", "user:x")
    expect_keys(page, "user:1")


@pytest.mark.slow
def test_long_search_pages_stops_and_continues(page, node):
    node.fill(6000, b"v")
    page.goto(node.url)
    page.fill("#search", "*00")
    matches = [f"key:{number:06}" for number in range(0, 6000, 100)]
    expect_keys(page, *matches[:50])
    click(page, "Next")
    expect_keys(page, *matches[50:])

    hold_listings(page, "key:003999")
    page.fill("#search", "*999")
    expect_text(page, "#page", "4,000 keys so far")
    click(page, "Stop searching")
    expect_text(page, "#page", "Searched 4,000 keys; the result does not update")
    click(page, "key:000999")
    submit(page, "Delete")
    expect_keys(page, "key:001999", "key:002999", "key:003999")
    page.unroute_all()
    click(page, "Next")
    expect_keys(page, "key:004999", "key:005999")


@pytest.mark.slow
def test_database_menu_has_key_counts(page, node):
    node.fill(25_000, b"v")
    pairs = [part for number in range(1500) for part in (number, "v")]
    node.pipeline(("SELECT", 1), ("MSET", *pairs), ("SELECT", 15), ("SET", "k", "v"))
    page.goto(node.url)
    empty = [f"db {index} (empty)" for index in range(2, 15)]
    expect(page.locator("#database option")).to_have_text(
        ["db 0 (25,000 keys)", "db 1 (1,500 keys)", *empty, "db 15 (1 key)"]
    )


@pytest.mark.slow
def test_stream_entries_have_labels_and_times(page, node):
    node.call("XADD", "events", "1-1", "event", "added", "<b>", b"\xff")
    node.call("XADD", "events", "1721044800000-0", "event", "completed")
    page.goto(node.url)
    click(page, "events")
    expect_text(page, "#editor-title", "2 entries")
    first = page.locator("#entries tr", has_text="1-1")
    expect(first.locator(".entry")).to_have_text("1-1")
    expect(first.locator("dt")).to_have_text(["event", "<b>"])
    expect(first.locator("dd")).to_have_text(["added", r"\xff"])
    expect(page.locator("#entries tr", has_text="completed")).to_contain_text("Jul 1")


@pytest.mark.slow
def test_stream_shows_newest_entries_and_groups(page, node):
    node.pipeline(*(("XADD", "orders", f"{number}-0", "n", number) for number in range(1, 151)))
    node.call("XGROUP", "CREATE", "orders", "billing", 0)
    node.call("XREADGROUP", "GROUP", "billing", "worker", "COUNT", 3, "STREAMS", "orders", ">")
    page.goto(node.url)
    click(page, "orders")
    values = page.locator("#entries dd")
    expect(values).to_have_text([str(number) for number in range(150, 125, -1)])
    expect(page.locator("#groups td")).to_have_text(["billing", "1", "3", "147", "3-0"])
    click(page, "Older")
    node.pipeline(("XADD", "orders", "151-0", "n", 151), ("XACK", "orders", "billing", "1-0"))
    expect_text(page, "#editor-title", "151 entries")
    expect(values).to_have_text([str(number) for number in range(125, 100, -1)])
    click(page, "billing")
    expect(page.locator("#consumers td")).to_have_text(["worker", "2", re.compile(r"\ds")])
    click(page, "Newest")
    expect(values.first).to_have_text("151")


@pytest.mark.slow
def test_charts_fit_the_history_and_mark_elections(page, shared_node):
    now_ms = 1_700_000_000_000
    figures = {
        "commands_per_second": 1500,
        "commits_per_second": 20,
        "p50_us": 250,
        "p99_us": 2_000_000,
        "sync_us": None,
        "round_trip_us": 400,
        "loop_percent": 35,
        "memory_used_bytes": MIB,
        "memory_limit_bytes": 0,
        "clients": 3,
    }
    hour = [
        figures | {"time_ms": now_ms - 5000 * age, "elections": 2 * (age == 300)}
        for age in reversed(range(720))
        if not 300 < age < 310
    ]
    history = {"interval_ms": 5000, "now_ms": now_ms, "points": []}
    page.route("**/history", lambda route: route.fulfill(json=history))
    page.goto(shared_node.url)
    expect_text(page, "#history-note", "not recorded its first point")

    for points, axis, segments, marks in [(hour[-6:], 1, 1, 0), (hour, 60, 2, 1)]:
        history["points"] = points
        page.reload()
        expect_text(page, "#latency", f"p50 0.25 ms● p99 2 s{axis} min ago")
        path = page.locator("#throughput path").first.get_attribute("d")
        assert (path.count("M"), path.count("L")) == (segments, len(points) - segments)
        expect(page.locator("#throughput .election")).to_have_count(marks)
    expect_text(page, "#elections", "2 elections")
    expect(page.locator("#delays path").first).to_have_attribute("d", "")


@pytest.mark.slow
def test_election_and_figures_from_before_the_page_was_opened(page, trio):
    old, new, _ = trio
    new.lead()
    old.call("CONFIG", "SET", "maxmemory", 64 * MIB)
    old.call("RAFT", "BACKEDUP", (int(old.call("TIME")[0]) - 7200) * 1000)

    def has_recorded_election():
        points = json.loads(old.call("RAFT", "REPORT", "HISTORY"))["points"]
        return any(point["elections"] for point in points)

    def shows_timings():
        # A member has a sync time only after recent writes.
        new.call("INCR", "writes")
        return re.search(r"([\d.]+ m?s){2}\d+%", page.text_content("#members"))

    wait_for("an election in the history", has_recorded_election)
    page.goto(old.url)
    wait_for("the timings of a follower", shows_timings)
    expect_text(page, "#events", re.compile(r"Cause: \w"))
    expect_text(page, "#summary", re.compile("Memory limit64 MiB.*Backup age2h"))
    expect(page.locator("#latency .election")).not_to_have_count(0)
    expect(page.locator("#throughput path").first).to_have_attribute("d", re.compile(r"^M\d"))


@pytest.mark.slow
def test_backtick_in_a_client_name_stays_inside_the_command(page, new_node):
    node = new_node({"limits.max_clients": 40})
    name = "a`reboot`'b"
    with ExitStack() as stack:
        clients = [stack.enter_context(node.connect()) for _ in range(30)]
        for client in clients:
            client.call("CLIENT", "SETNAME", name)

        def is_reported():
            extra.enter_context(node.connect_anonymously())
            return b"CLIENT KILL IP" in clients[0].call("RAFT", "REPORT", "CLUSTER")

        with ExitStack() as extra:
            wait_for("the limit on clients", is_reported)
        wait_for("free connections", lambda: node.call("CLIENT", "LIST").count(b"\n") <= 31)
        page.goto(node.url)
        command = page.locator("#status code", has_text="CLIENT KILL")
        assert shlex.split(command.text_content())[-4:] == ["NAME", name, "NODE", "SELF"]


@pytest.mark.slow
def test_requests_held_by_a_pause_leave_the_status_working(page, node):
    node.pipeline(("SET", "held", 1), ("CLIENT", "PAUSE", 600_000, "ALL"))
    page.goto(node.url)
    click(page, "Measure")
    expect_text(page, "#status", "CLIENT UNPAUSE")
    expect_text(page, "#summary", "Keys1")
    expect(page.locator("#charts")).to_be_visible()
    node.call("CLIENT", "UNPAUSE")
    expect_keys(page, "held")
    expect(page.locator("#clients tr")).not_to_have_count(0)
