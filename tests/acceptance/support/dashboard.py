"""Fixtures and actions for the tests of the dashboard, which run in headless Chromium.

A script error or a CSP violation fails any test that uses `page`.
"""

import re
import shutil

import pytest
from harness import LONG_REQUESTS, TIMEOUT_S, encode, wait_for
from playwright.sync_api import expect, sync_playwright

CHROMIUM = shutil.which("chromium")
needs_chromium = pytest.mark.skipif(not CHROMIUM, reason="chromium is not installed")


@pytest.fixture(scope="module")
def context():
    with sync_playwright() as playwright:
        browser = playwright.chromium.launch(executable_path=CHROMIUM, args=["--disable-gpu"])
        context = browser.new_context(locale="en-US")
        context.grant_permissions(["clipboard-read", "clipboard-write"])
        context.set_default_timeout(TIMEOUT_S * 1000)
        expect.set_options(timeout=TIMEOUT_S * 1000)
        yield context


@pytest.fixture
def node(new_node):
    return new_node(LONG_REQUESTS)


@pytest.fixture
def page(context):
    errors, console = [], []
    with context.new_page() as page:
        # The answers to the next questions. Any further question is accepted.
        page.answers, page.questions = [], []
        page.on("pageerror", lambda error: errors.append(error))
        page.on("console", lambda message: console.append(message.text))
        page.on("dialog", lambda dialog: answer(dialog, page))
        yield page
    problems = [error.stack or error.message for error in errors]
    problems += [line for line in console if "Content Security Policy" in line]
    assert not problems, problems


def answer(dialog, page):
    page.questions.append(dialog.message)
    if not page.answers or page.answers.pop(0):
        dialog.accept()
    else:
        dialog.dismiss()


def click(page, name):
    page.get_by_role("button", name=name, exact=True).click()


def submit(page, action="Save"):
    click(page, action)
    expect(page.locator("#editor")).to_be_hidden()


def expect_keys(page, *names):
    expect(page.locator("#keys button")).to_have_text(list(names))


def expect_text(page, selector, text):
    expect(page.locator(selector)).to_contain_text(text)


def hold_listings(page, after):
    """Leave requests for the keys after `after` unanswered, and return the list of them."""
    held = []
    page.route(re.compile(f"/kv.*&after={after}$"), lambda route: held.append(route))
    return held


def edit(page, key):
    click(page, key)
    expect(page.locator("#editor")).to_be_visible()


def intercept_write(page, handle):
    """Pass the route of each write to `handle`."""
    page.route(re.compile(r"/kv/"), handle)


def decline(page, action):
    """Click a button, refuse what the page then asks, and return that question."""
    page.answers.append(False)
    with page.expect_event("dialog") as asked:
        click(page, action)
    return asked.value.message


def list_locks(page, prefix=""):
    page.fill("#locks-prefix", prefix)
    click(page, "List locks")


def expect_locks(page, *names):
    expect(page.locator("#locks td:first-child")).to_have_text(list(names))


def acquire(node, key, owner, lease=7):
    return node.call("ACQUIRE", key, owner, 0, "PX", 6_000_000, "LEASE", lease)


def join_queue(node, key, owner):
    """Return a connection that waits for the lock."""
    client = node.connect()
    client.sendall(encode(("ACQUIRE", key, owner, 0, "PX", 6_000_000)))
    wait_for("the waiter", lambda: owner in [it[0] for it in node.call("LOCKINFO", key)[-1]])
    return client


def log_in(page, password):
    page.fill("#password", password)
    page.press("#password", "Enter")
