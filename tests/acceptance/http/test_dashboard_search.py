"""The search fields for keys, memory and locks find the same keys for the same text."""

import dashboard
import pytest
from dashboard import acquire, click, expect_keys, expect_locks, expect_text, list_locks
from playwright.sync_api import expect

pytestmark = [dashboard.needs_chromium, pytest.mark.slow]
context, node, page = dashboard.context, dashboard.node, dashboard.page

KEYS = ["a*b", "a1", "a[1]", "a[1]:x", r"a\*c", r"b\\c", r"c\x41", "cA", "p?q=[", "u:1:x", "u:2:y"]
# The keys that each text finds.
SEARCHES = {
    "u:": ["u:1:x", "u:2:y"],
    "u:*": ["u:1:x", "u:2:y"],
    "u:*:x": ["u:1:x"],
    "*:x": ["a[1]:x", "u:1:x"],
    "u:[2-9]:?": ["u:2:y"],
    "a[1]": ["a[1]", "a1", "a[1]:x"],
    r"a\[1]": ["a[1]", "a[1]:x"],
    "p?q=[": ["p?q=["],
    r"a\*": ["a*b", r"a\*c"],
    r"a\\*c": [r"a\*c"],
    r"b\\c": [r"b\\c"],
    r"b\\\\c": [r"b\\c"],
    r"c\x41": ["cA", r"c\x41"],
}


def labels(keys):
    return [key.replace("\\", "\\\\") for key in keys]


@pytest.fixture
def page_with_keys(page, node):
    for key in KEYS:
        acquire(node, key, "owner")
    page.goto(node.url)
    return page


def test_search_for_keys(page_with_keys):
    for text, keys in SEARCHES.items():
        page_with_keys.fill("#search", "none")
        expect_keys(page_with_keys)
        page_with_keys.fill("#search", text)
        expect_keys(page_with_keys, *labels(keys))


def test_search_for_locks(page_with_keys):
    for text, keys in SEARCHES.items():
        list_locks(page_with_keys, text)
        expect_locks(page_with_keys, *labels(sorted(keys)))


def test_search_for_memory(page_with_keys):
    for text, keys in SEARCHES.items():
        page_with_keys.fill("#memory-prefix", text)
        click(page_with_keys, "Measure")
        expect_text(page_with_keys, "#memory-status", "Complete")
        expect_text(page_with_keys, "#memory-status", f" in {len(keys)} key")


def test_pasted_key_is_shown_before_a_long_search_reaches_it(page, node):
    node.fill(6000, b"v")
    node.call("SET", "key:[x]", 1)
    page.route("**/kv?*&after=key:003999", lambda route: None)
    page.goto(f"{node.url}/#search=key:[x]")
    expect_text(page, "#page", "Searching")
    expect_keys(page, "key:[x]")


def test_pages_continue_from_one_reading_of_the_text_to_the_next(page, node):
    keys = [f"{prefix}{number:02}" for prefix in ("A", r"\x41") for number in range(60)]
    node.pipeline(*(("SET", key, 1) for key in [*keys, "B"]))
    page.goto(node.url)
    page.fill("#search", r"\x41")
    for start in (0, 50):
        expect_keys(page, *labels(keys[start : start + 50]))
        click(page, "Next")
    expect_keys(page, *labels(keys[100:]))
    expect(page.locator("#next")).to_be_disabled()
