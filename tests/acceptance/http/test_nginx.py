"""The dashboard behind nginx over plain HTTP, where browsers send no Sec-Fetch-Site."""

import shutil
import socket
import subprocess

import pytest
import requests
from harness import HOST, TIMEOUT_S, Cluster, wait_for
from playwright.sync_api import expect, sync_playwright
from security import reload

CHROMIUM = shutil.which("chromium")
NGINX = shutil.which("nginx") or shutil.which("/usr/sbin/nginx")
NAME = "kv.test"
CONFIG = """
daemon off;
master_process off;
pid nginx.pid;
events {}
http {
    access_log off;
    client_body_temp_path .; proxy_temp_path .; fastcgi_temp_path .;
    uwsgi_temp_path .; scgi_temp_path .;
    server {
        listen %s;
        location / {
            proxy_pass %s;
            client_max_body_size 16m;
            %s
        }
    }
}
"""


@pytest.fixture(scope="module")
def browser():
    if not CHROMIUM:
        pytest.skip("chromium is not installed")
    # The name must not be localhost, which browsers treat like HTTPS.
    arguments = ["--disable-gpu", "--no-proxy-server", f"--host-resolver-rules=MAP *.test {HOST}"]
    expect.set_options(timeout=TIMEOUT_S * 1000)
    with sync_playwright() as playwright:
        yield playwright.chromium.launch(executable_path=CHROMIUM, args=arguments)


@pytest.fixture
def start_nginx(new_cluster, cleanup):
    """Returns a function that starts a proxy for a node and returns its port."""
    if not NGINX:
        pytest.skip("nginx is not installed")

    def start(node, directive=""):
        owner = new_cluster(0)
        port, config = owner.reserve_port(), owner.root / "nginx.conf"
        config.write_text(CONFIG % (f"{HOST}:{port}", node.url, directive))
        process = subprocess.Popen([NGINX, "-p", owner.root, "-c", config, "-e", "nginx.log"])
        cleanup.callback(process.wait)
        cleanup.callback(process.kill)
        wait_for("nginx", lambda: socket.create_connection((HOST, port))).close()
        return port

    return start


@pytest.mark.slow
@pytest.mark.parametrize(
    ("directive", "entry"),
    [
        ("", NAME),
        ("", NAME + ":{port}"),
        ("proxy_set_header Host $host;", NAME),
        ("proxy_set_header Host $http_host; proxy_http_version 1.1;", NAME + ":{port}"),
    ],
)
def test_dashboard_reads_writes_and_watches(browser, node, start_nginx, directive, entry):
    port = start_nginx(node, directive)
    reload(node, {"http.allowed_hosts": [entry.format(port=port)]})
    with browser.new_page() as page:
        page.set_default_timeout(TIMEOUT_S * 1000)
        page.goto(f"http://{NAME}:{port}/")
        expect(page.locator("#health")).to_contain_text("1 of 1 reachable")
        page.get_by_role("button", name="New key", exact=True).click()
        page.fill("#key", "a//b")
        page.fill("#value", "v")
        page.get_by_role("button", name="Save", exact=True).click()
        expect(page.locator("#keys button")).to_have_text(["a//b"])
        assert node.call("GET", "a//b") == b"v"
        node.call("SET", "live", 1)
        expect(page.locator("#keys button")).to_have_text(["a//b", "live"])


def test_dashboard_under_an_unlisted_name_names_the_setting(browser, node, start_nginx):
    reload(node, {"http.allowed_hosts": [NAME]})
    with browser.new_page() as page:
        page.goto(f"http://other.test:{start_nginx(node)}/")
        expect(page.locator("body")).to_contain_text("http.allowed_hosts")


@pytest.fixture(scope="module")
def proxied(tmp_path_factory):
    settings = {"http.allowed_hosts": ["any.test", "one.test:8080", "web.test:80", "[fd00::1]"]}
    with Cluster(tmp_path_factory.mktemp("proxy") / "cluster", 1, settings) as cluster:
        yield cluster.start().nodes[0]


@pytest.mark.parametrize(
    ("origin", "host", "status"),
    [
        ("http://any.test", HOST, 200),
        ("https://ANY.test:8443", HOST, 200),
        ("http://any.test:8080", "any.test", 200),
        ("http://any.test:8080", "any.test:8080", 200),
        ("http://any.test:3000", "any.test:8080", 403),
        ("http://one.test:8080", HOST, 200),
        ("http://one.test:8080", "one.test", 200),
        ("http://one.test:8080", "one.test:7301", 200),
        ("http://one.test:3000", "one.test", 403),
        ("http://one.test", HOST, 403),
        ("http://web.test", HOST, 200),
        ("https://web.test", HOST, 403),
        ("http://[fd00::1]:8080", HOST, 200),
        ("http://sub.any.test", HOST, 403),
        ("http://any.test.other.test", HOST, 403),
        (f"http://{HOST}:3000", "localhost", 403),
        ("http://localhost:3000", HOST, 403),
        ("null", "any.test", 403),
    ],
)
def test_only_listed_origins_pass(proxied, origin, host, status):
    def put(headers):
        url = proxied.url + "/kv/k?raw"
        return requests.put(url, headers=headers | {"Host": host}, timeout=TIMEOUT_S).status_code

    assert put({"Origin": origin}) == put({"Referer": origin + "/any.test"}) == status
    assert put({"Origin": origin, "Sec-Fetch-Site": "same-site"}) == 403
