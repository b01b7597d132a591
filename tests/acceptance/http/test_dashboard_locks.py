"""The dashboard's list of locks."""

import re
from contextlib import ExitStack

import dashboard
import pytest
from dashboard import (
    acquire,
    click,
    decline,
    edit,
    expect_keys,
    expect_locks,
    expect_text,
    join_queue,
    list_locks,
)
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page

# The list of locks refreshes at once, not after 2 s.
FAST_LOCK_REFRESH = """
    const schedule = setTimeout;
    window.setTimeout = (run, delayMs, ...rest) =>
        schedule(run, delayMs === 2000 ? 0 : delayMs, ...rest);
"""


def test_locks_show_their_holder_and_waiters_and_can_be_broken(page, trio):
    first, second, third = trio
    key, name, lease = b"lock:<b>/\xff?", r"lock:<b>/\xff?", 2**63 - 1
    token = acquire(first, key, b"<img src=x>\xfe", lease)
    first.pipeline(("HSET", "lock:hash", "field", 1), ("LEASE", "ATTACH", lease, "lock:hash"))
    first.pipeline(("SET", "lock:plain", 1), ("SET", "other", 1, "EX", 6000))
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(first.url)
    list_locks(page, "lock:*")
    expect_locks(page, name, "lock:hash")
    cells = page.locator("#locks tr:first-child td")
    remaining, none = re.compile(r"1h \d+m"), "\N{EN DASH}"
    expect(cells).to_have_text(
        [name, r"<img src=x>\xfe", str(token), remaining, str(lease), none, "Break"]
    )
    with join_queue(third, key, b"<i>next"), join_queue(second, key, b"last\xff"):
        expect(page.locator("#locks li")).to_have_text(
            [
                re.compile(rf"<i>nextnode {third.id}, for \d"),
                re.compile(rf"last\\xffnode {second.id}, for \d"),
            ]
        )
        assert page.locator("html").evaluate("root => root.scrollWidth") <= 360
        assert "notices only at its next renewal" in decline(page, f"Break {name}")
        assert first.call("GETREV", key)[1] == token
        click(page, f"Break {name}")
        expect(cells.nth(1)).to_have_text("<i>next")
        expect(page.locator("#locks li")).to_have_count(1)
    expect(page.locator("#locks-error")).to_be_hidden()


def test_break_spares_a_later_holder_and_reports_failures(page, node):
    def pass_on(route):
        node.call("DEL", "lock")
        acquire(node, "lock", "second")
        route.continue_()

    token = acquire(node, "lock", "first")
    page.goto(node.url)
    list_locks(page)
    page.route(re.compile("/locks/"), pass_on, times=1)
    click(page, "Break lock")
    expect_text(page, "#locks-error", f"token {token} has already ended")
    expect_text(page, "#locks", "second")
    page.route(re.compile("/locks/"), lambda route: route.abort(), times=1)
    click(page, "Break lock")
    expect_text(page, "#locks-error", "may have been broken")
    node.call("ACL", "SETUSER", "default", "resetkeys", "%R~*")
    click(page, "Break lock")
    expect_text(page, "#locks-error", "not broken. Access denied")
    assert node.call("GET", "lock") == b"second"


def test_large_token_stays_exact(page, node):
    large = 2**53 + 1
    waiters = [{"owner": "w", "node": large + 2, "waited_ms": 61_000}] * 12
    lock = {"key": "k", "owner": '"token":1', "token": large, "lease": None, "waiters": waiters}
    page.route(re.compile(r"/locks\?"), lambda route: route.fulfill(json={"items": [lock]}))
    page.goto(node.url)
    list_locks(page)
    expect_text(page, "#locks", re.compile(f'"token":1{large}.*{large + 2}, for 1m 1sand 2 more'))
    with page.expect_request(lambda request: request.method == "DELETE") as sent:
        click(page, "Break k")
    assert sent.value.url.endswith(f"&token={large}")


def test_locks_that_no_path_can_name_are_guarded_and_can_be_broken(page, node):
    keys = {"(empty key)": "", ".": ".", "..": ".."}
    node.pipeline(("SELECT", 3), *(("ACQUIRE", key, "o", 0, "PX", 10**7) for key in keys.values()))
    page.goto(f"{node.url}/#db=3")
    page.select_option("#locks-database", "db 3")
    list_locks(page)
    expect_keys(page, *keys)
    for index, name in enumerate(keys):
        expect_locks(page, *list(keys)[index:])
        edit(page, name)
        assert "may be a lock" in decline(page, "Delete")
        click(page, "Close")
        click(page, f"Break {name}")
        expect_keys(page, *list(keys)[index + 1 :])
        assert "cannot check whether this key has changed" in page.questions[-1]
    expect_text(page, "#locks-status", "No locks found")


def test_long_search_for_locks_runs_only_on_request(page, node):
    node.fill(25_000, b"v")
    names = ["a", *(f"lock:{number:02}" for number in range(99))]
    node.pipeline(*(("ACQUIRE", name, "owner", 0, "PX", 6_000_000) for name in names))
    requests = []
    page.on("request", lambda request: "/locks?" in request.url and requests.append(request))
    page.add_init_script(FAST_LOCK_REFRESH)
    page.goto(node.url)
    expect_text(page, "#page", "Page 1")
    assert requests == []

    page.route(re.compile(r"/locks\?(?!.*contended).*&after="), lambda route: None)
    list_locks(page)
    expect_locks(page, "a")
    expect_text(page, "#locks-status", "now at key:")
    click(page, "Stop listing")
    expect_text(page, "#locks-status", "incomplete")
    expect_locks(page, "a")
    page.unroute_all()
    list_locks(page)
    expect_text(page, "#locks-status", "does not update")
    expect_locks(page, *names[:50])
    requests.clear()
    node.call("SET", "0", 1)
    expect(page.locator("#keys button").first).to_have_text("0")
    assert requests == []
    click(page, "Next locks")
    expect_locks(page, *names[50:])
    expect(page.locator("#locks-next")).to_be_hidden()


def test_contended_locks_come_first_and_every_lock_appears_once(page, node):
    names = [f"lock:{number:03}" for number in range(130)]
    contended = [names[20], names[70], names[129]]
    for name in names:
        acquire(node, name, "owner")
    with ExitStack() as waiters:
        for name in contended:
            waiters.enter_context(join_queue(node, name, b"waiter"))
        page.goto(node.url)
        list_locks(page)
        expected = contended + [name for name in names if name not in contended]
        for start in (0, 50):
            expect_locks(page, *expected[start : start + 50])
            click(page, "Next locks")
        expect_locks(page, *expected[100:])
        expect(page.locator("#locks-next")).to_be_hidden()
        expect_text(page, "#locks-status", "updates by itself")

        # This lock was not contended when the first page was shown.
        waiters.enter_context(join_queue(node, names[120], b"late"))
        expect_text(page, "#locks", "late")
        expect(page.locator("#locks tr")).to_have_count(30)


def test_contended_locks_can_fill_several_pages(page, node):
    contended = [f"z:{number:02}" for number in range(55)]
    for name in ["a", *contended]:
        acquire(node, name, "owner")
    with ExitStack() as waiters:
        for name in contended:
            waiters.enter_context(join_queue(node, name, b"waiter"))
        page.goto(node.url)
        list_locks(page)
        expect_locks(page, *contended[:50])
        click(page, "Next locks")
        expect_locks(page, *contended[50:], "a")


def test_contended_lock_after_many_keys_is_shown_before_the_second_pass(page, node):
    node.fill(25_000, b"v")
    acquire(node, "lock", "owner")
    page.route(re.compile(r"/locks\?(?!.*contended=true)"), lambda route: None)
    with join_queue(node, "lock", b"waiter"):
        page.goto(node.url)
        list_locks(page)
        expect_locks(page, "lock")


def test_other_strings_with_a_ttl_are_locks_only_on_request(page, node):
    node.call("SET", "session", "secret-token", "EX", 6000)
    # On a busy machine, that command would appear among the slow ones.
    node.call("SLOWLOG", "RESET")
    node.call("ACQUIRE", "lock", "owner", 0, "PX", 6_000_000)
    page.goto(node.url)
    list_locks(page)
    expect_locks(page, "lock")
    edit(page, "session")
    assert decline(page, "Delete") == "Delete session?"
    click(page, "Close")
    expect(page.locator("#dashboard")).not_to_contain_text("secret-token")

    page.check("#locks-all")
    expect_locks(page, "lock", "session")
    page.uncheck("#locks-all")
    expect_locks(page, "lock")
    page.check("#locks-all")
    assert "cache entry or a session" in decline(page, "Break session")
    click(page, "Break session")
    expect_locks(page, "lock")
    assert node.call("EXISTS", "session") == 0
