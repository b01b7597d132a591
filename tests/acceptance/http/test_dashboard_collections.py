"""The dashboard can show every element of a collection."""

import re

import dashboard
import pytest
from dashboard import edit, expect_text
from harness import MIB
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page


def first_column(page):
    return page.locator("#elements td:first-of-type")


def expect_elements(page, numbers):
    expect(first_column(page)).to_have_text([str(number) for number in numbers])


def turn(page, name):
    page.locator("#collection").get_by_role("button", name=name, exact=True).click()


def test_list_has_pages_and_its_last_page_follows_the_tail(page, node):
    key = b"queue&\xff"
    node.pipeline(("SELECT", 3), ("RPUSH", key, *range(250)))
    page.set_viewport_size({"width": 360, "height": 740})
    page.goto(f"{node.url}/#db=3")
    edit(page, r"queue&\xff")
    expect_elements(page, range(100))
    turn(page, "Next")
    expect_elements(page, range(100, 200))
    turn(page, "Last")
    expect_elements(page, range(150, 250))
    expect(page.locator("#elements-next")).to_be_disabled()
    node.pipeline(("SELECT", 3), ("RPUSH", key, 250))
    expect_elements(page, range(151, 251))
    expect(page.locator("#elements tbody th").last).to_have_text("250")
    expect(first_column(page).last).to_be_in_viewport()
    turn(page, "Previous")
    expect_elements(page, range(51, 151))
    page.fill("#elements-start", "200")
    page.press("#elements-start", "Enter")
    expect_elements(page, range(200, 251))
    assert page.locator("#editor").evaluate("it => it.scrollWidth <= it.clientWidth")

    # The page no longer exists.
    node.pipeline(("SELECT", 3), ("LTRIM", key, 0, 119))
    expect_elements(page, range(20, 120))
    turn(page, "First")
    expect_elements(page, range(100))
    node.pipeline(("SELECT", 3), ("DEL", key))
    expect_text(page, "#editor-error", "no longer exists")
    expect(page.locator("#collection")).to_be_hidden()


def test_sorted_set_starts_at_the_highest_score(page, node):
    node.call("ZADD", "board", *(part for number in range(250) for part in (number / 2, number)))
    page.goto(node.url)
    edit(page, "board")
    expect_elements(page, range(249, 149, -1))
    expect(page.locator("#elements tbody tr").first.locator("td")).to_have_text(["249", "124.5"])
    turn(page, "Next")
    expect_elements(page, range(149, 49, -1))
    page.select_option("#elements-order", "Lowest score first")
    expect_elements(page, range(100))
    turn(page, "Last")
    expect_elements(page, range(150, 250))


@pytest.mark.parametrize("command", ["HSET", "SADD"])
def test_pages_cover_a_hash_or_set(page, node, command):
    # A scan returns a small collection at once.
    names = [f"name-{number}" for number in range(750)]
    node.pipeline(*((command, "k", name, *["v"] * (command == "HSET")) for name in names))
    page.goto(node.url)
    edit(page, "k")
    pages = []
    while True:
        expect_text(page, "#elements-page", f"Page {len(pages) + 1}")
        pages.append(first_column(page).all_inner_texts())
        if page.is_disabled("#elements-next"):
            break
        turn(page, "Next")
    assert sorted(name for shown in pages for name in shown) == sorted(names)
    turn(page, "Previous")
    expect_elements(page, pages[-2])
    turn(page, "First")
    expect_elements(page, pages[0])


def test_empty_step_of_a_scan_is_not_shown_as_a_page(page, node):
    steps = {"0": ["18446744073709551615", []], "18446744073709551615": ["0", ["member"]]}
    page.route(
        re.compile("/set/members"),
        lambda route: route.fulfill(json=steps[re.search(r"cursor=(\d+)", route.request.url)[1]]),
    )
    node.call("SADD", "k", "member")
    page.goto(node.url)
    edit(page, "k")
    expect_elements(page, ["member"])
    expect(page.locator("#elements-next")).to_be_disabled()


def test_large_elements_get_short_pages(page, node):
    node.pipeline(*[("RPUSH", "k", b"v " * (MIB // 4))] * 6)
    page.goto(node.url)
    edit(page, "k")
    expect(first_column(page)).to_have_count(1)
    turn(page, "Last")
    expect(page.locator("#elements tbody th")).to_have_text(["5"])


def test_page_that_is_too_large_for_a_reply_is_shortened(page, node):
    def limit_size(route):
        if int(re.search(r"limit=(\d+)", route.request.url)[1]) > 30:
            route.fulfill(status=413, json={"error": {"code": "too_large", "message": "large"}})
        else:
            route.continue_()

    node.call("RPUSH", "k", *range(250))
    page.route(re.compile("/list/elements"), limit_size)
    page.goto(node.url)
    edit(page, "k")
    expect_elements(page, range(25))
    turn(page, "Next")
    expect_elements(page, range(25, 50))


def test_denied_page_is_explained_and_not_retried(page, node):
    node.pipeline(("RPUSH", "k", 1), ("ACL", "SETUSER", "default", "-lrange"))
    page.goto(node.url)
    edit(page, "k")
    expect_text(page, "#elements-error", "Access denied")
    node.call("RPUSH", "k", 2)
    expect_text(page, "#editor-title", "2 elements")
    assert [entry[:2] for entry in node.call("ACL", "LOG")] == [[b"count", 1]]
