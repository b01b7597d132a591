"""The editor loses a draft only with the user's consent, and saves only what the user changed."""

import re

import dashboard
import pytest
from dashboard import (
    click,
    decline,
    edit,
    expect_keys,
    expect_text,
    intercept_write,
    log_in,
    submit,
)
from harness import wait_for
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page


def open_draft(page, node):
    node.call("SET", "k", "stored")
    page.goto(node.url)
    edit(page, "k")
    page.fill("#value", "draft")


def expect_draft(page):
    expect(page.locator("#value")).to_be_visible()
    expect(page.locator("#value")).to_have_value("draft")


def decline_escape(page):
    page.answers.append(False)
    with page.expect_event("dialog") as asked:
        page.keyboard.press("Escape")
    expect(page.locator("#editor")).to_be_visible()
    return asked.value.message


@pytest.mark.parametrize(
    ("button", "field"), [("k", "#value"), ("k", "#ttl"), ("New key", "#key")]
)
def test_escape_and_close_ask_about_a_draft(page, node, button, field):
    node.call("SET", "k", "stored")
    page.goto(node.url)
    edit(page, button)
    page.fill(field, "600")
    # A page cannot cancel an Escape that directly follows another.
    for _ in range(3):
        assert "Discard" in decline_escape(page)
    assert "Discard" in decline(page, "Close")
    expect(page.locator(field)).to_have_value("600")
    page.keyboard.press("Escape")
    expect(page.locator("#editor")).to_be_hidden()
    assert len(page.questions) == 5


def test_another_encoding_is_no_draft(page, node):
    node.call("SET", "k", "stored")
    page.goto(node.url)
    edit(page, "k")
    page.select_option("#encoding", "base64")
    node.call("SET", "k", "new")
    expect(page.locator("#value")).to_have_value("bmV3")
    page.keyboard.press("Escape")
    expect(page.locator("#editor")).to_be_hidden()
    page.reload()
    assert page.questions == []


def test_escape_asks_about_a_write_without_a_response(page, node):
    held = []
    open_draft(page, node)
    intercept_write(page, lambda route: held.append(route))
    with page.expect_request(lambda request: request.method == "PUT"):
        click(page, "Save")
    assert "may still be applied" in decline_escape(page)
    held[0].continue_()
    expect(page.locator("#editor")).to_be_hidden()
    assert node.call("GET", "k") == b"draft"


def test_draft_survives_navigation(page, node):
    open_draft(page, node)
    page.evaluate("location.hash = 'db=3'")
    expect(page.locator("#database")).to_have_value("3")
    expect_draft(page)
    page.answers.append(False)
    with page.expect_event("dialog") as asked:
        page.evaluate("setTimeout(() => location.reload())")
    assert asked.value.type == "beforeunload"
    submit(page)
    assert node.call("GET", "k") == b"draft"


@pytest.mark.parametrize("is_saving", [False, True])
def test_draft_returns_after_the_next_login(page, node, is_saving):
    def end_login():
        node.connect("old").call("CONFIG", "SET", "requirepass", "new")

    def end_login_first(route):
        end_login()
        route.continue_()

    node.pipeline(("SET", "k", "stored"), ("CONFIG", "SET", "requirepass", "old"))
    page.goto(node.url)
    log_in(page, "old")
    edit(page, "k")
    page.fill("#value", "draft")
    if is_saving:
        page.route(re.compile("/kv/"), end_login_first, times=1)
        click(page, "Save")
    else:
        end_login()
    expect(page.locator("#login")).to_be_visible()
    expect(page.locator("#editor")).to_be_hidden()
    expect_text(page, "#kept-draft", "unsaved changes")
    log_in(page, "new")
    expect_draft(page)
    submit(page)
    expect(page.locator("#kept-draft")).to_be_hidden()
    assert node.connect("new").call("GET", "k") == b"draft"
    assert page.questions == []


def test_logout_in_another_tab_hides_the_draft_from_users_who_may_not_read_it(page, context, node):
    node.call("ACL", "SETUSER", "guest", "on", ">guest", "~public*", "+@all")
    node.pipeline(("MSET", "k", "stored", "public", 1), ("CONFIG", "SET", "requirepass", "secret"))
    page.goto(node.url)
    log_in(page, "secret")
    edit(page, "k")
    page.fill("#value", "draft")
    with context.new_page() as other:
        other.goto(node.url)
        log_in(other, "secret")
        expect_text(other, "#members", "leader")
        click(other, "Log out")
        expect(page.locator("#login")).to_be_visible()
    expect_text(page, "#kept-draft", "unsaved changes")
    assert page.evaluate("sessionStorage.length") == 0

    page.fill("#user", "guest")
    log_in(page, "guest")
    expect_text(page, "#kept-draft", "may not read")
    page.fill("#search", "public")
    expect_keys(page, "public")
    expect(page.locator("#editor")).to_be_hidden()
    assert "Discard" in decline(page, "public")
    assert "Discard" in decline(page, "Log out")

    node.connect("secret").call("ACL", "DELUSER", "guest")
    page.fill("#user", "default")
    log_in(page, "secret")
    expect_draft(page)


@pytest.mark.parametrize("ttl", ["6000", "0"])
def test_overwrite_of_the_ttl_keeps_the_other_clients_value(page, node, ttl):
    node.call("SET", "k", "old", "EX", 600)
    page.goto(node.url)
    edit(page, "k")
    page.fill("#ttl", ttl)
    node.call("SET", "k", "theirs", "KEEPTTL")
    expect_text(page, "#editor-error", "Another client")
    submit(page, "Overwrite")
    assert node.call("GET", "k") == b"theirs"
    assert node.call("TTL", "k") > 600 if ttl == "6000" else node.call("TTL", "k") == -1


def test_change_of_the_ttl_never_undoes_a_write_to_a_busy_key(page, node):
    counts = []

    def change_first(route):
        counts.append(node.call("INCR", "hot"))
        route.continue_()

    node.call("SET", "hot", 0)
    page.goto(node.url)
    intercept_write(page, change_first)
    edit(page, "hot")
    page.fill("#ttl", "6000")
    click(page, "Save")
    expect_text(page, "#editor-error", "Another client")
    click(page, "Overwrite")
    expect_text(page, "#editor-error", "EXPIRE")
    assert node.pipeline(("GET", "hot"), ("TTL", "hot")) == [b"%d" % len(counts), -1]
    counts.append(node.call("INCR", "hot"))
    expect(page.locator("#value")).to_have_value(str(len(counts)))
    expect_text(page, "#editor-error", "EXPIRE")

    page.unroute_all()
    page.route(re.compile("/kv/"), change_first, times=2)
    submit(page, "Overwrite")
    assert node.call("GET", "hot") == b"%d" % len(counts)
    assert node.call("TTL", "hot") > 0


@pytest.mark.parametrize("lifetime", [("EX", 6000), ("LEASE", 7)], ids=["ttl", "lease"])
def test_temporary_key_is_not_recreated_without_a_ttl(page, node, lifetime):
    node.pipeline(("LEASE", "GRANT", 6_000_000, 7), ("SET", "k", "old", *lifetime))
    page.goto(node.url)
    edit(page, "k")
    page.fill("#value", "draft")
    node.pipeline(("PEXPIRE", "k", 1) if lifetime[0] == "EX" else ("LEASE", "REVOKE", 7))
    expect_text(page, "#editor-error", re.compile("no longer exists.*enter a TTL"))
    click(page, "Overwrite")
    expect(page.locator("#ttl:invalid")).to_be_focused()
    assert node.call("EXISTS", "k") == 0
    page.fill("#ttl", "3000")
    submit(page, "Overwrite")
    assert node.call("GET", "k") == b"draft"
    assert node.call("TTL", "k") > 0


def test_forced_overwrite_does_not_recreate_a_key_that_expires_first(page, node):
    def interfere(route):
        if route.request.headers.get("if-match", "*") == "*":
            node.call("PEXPIRE", "k", 1)
            wait_for("the expiry", lambda: node.call("EXISTS", "k") == 0)
        else:
            node.call("INCR", "k")
        route.continue_()

    node.call("SET", "k", 1, "EX", 6000)
    page.goto(node.url)
    intercept_write(page, interfere)
    edit(page, "k")
    page.fill("#value", "draft")
    click(page, "Save")
    click(page, "Overwrite")
    expect_text(page, "#editor-error", "no longer exists")
    assert node.call("EXISTS", "k") == 0


def test_keys_on_a_lease_show_when_they_end(page, node):
    lease = 2**63 - 1
    node.pipeline(
        ("LEASE", "GRANT", 9_000_000, lease),
        ("SET", "leased", 1, "LEASE", lease),
        ("SET", "permanent", 1),
        ("RPUSH", "queue", 1),
        ("LEASE", "ATTACH", lease, "queue"),
        ("SET", "sooner", 1, "LEASE", lease, "EX", 3000),
    )
    page.goto(node.url)
    by_lease = re.compile(r"^2h \d+m \(lease\)$")
    expect(page.locator("#keys td:nth-child(4)")).to_have_text(
        [by_lease, "\N{EN DASH}", by_lease, re.compile(r"^\d+m \d+s \(lease\)$")]
    )
    edit(page, "queue")
    expect_text(page, "#lifetime", re.compile(rf"lease {lease}, which ends in 2h"))
    click(page, "Close")
    edit(page, "permanent")
    expect_text(page, "#lifetime", "does not expire")
    node.call("LEASE", "ATTACH", lease, "permanent")
    expect_text(page, "#lifetime", f"lease {lease}")


def test_renewal_of_a_lease_is_shown_although_it_changes_no_key(page, node):
    item = {"key": "k", "type": "string", "size": 1, "value": "v", "revision": 1}
    item |= {"memory_bytes": 50, "lease": "7", "lease_ttl_ms": 5000}
    page.route(
        re.compile(r"/kv\?"), lambda route: route.fulfill(json={"revision": 1, "items": [item]})
    )
    # No watch ends, not even by a timeout.
    page.add_init_script("AbortSignal.timeout = () => new AbortController().signal")
    page.route(re.compile("/watch"), lambda route: None)
    page.goto(node.url)
    edit(page, "k")
    for remaining_ms, text in [(5000, "5s"), (30_000, "30s")]:
        item["lease_ttl_ms"] = remaining_ms
        expect_text(page, "#keys", f"{text} (lease)")
        expect_text(page, "#lifetime", f"ends in {text}")


def test_change_of_the_ttl_keeps_the_lease_for_a_user_who_may_not_see_locks(page, node):
    node.pipeline(("LEASE", "GRANT", 6_000_000, 7), ("SET", "k", "v", "LEASE", 7))
    node.call("ACL", "SETUSER", "default", "-lockinfo")
    page.goto(node.url)
    edit(page, "k")
    page.fill("#ttl", "3000")
    submit(page)
    assert node.call("LEASE", "REVOKE", 7) == 1
