"""Metrics, INFO statistics, and the files of deploy/monitoring against a real Prometheus."""

import json
import re
import shutil
import subprocess
import time

import pytest
import requests
import yaml
from client_proxy import Proxy
from harness import HOST, LONG_REQUESTS, ROOT, TIMEOUT_S, Cluster, wait_for
from verdicts import poll

DEPLOY = ROOT / "deploy/monitoring"
GUIDE = (ROOT / "docs/MONITORING.md").read_text()
RULES = yaml.safe_load((DEPLOY / "alerts.yml").read_text())["groups"][0]["rules"]

needs_prometheus = pytest.mark.skipif(
    not (shutil.which("prometheus") and shutil.which("promtool")),
    reason="needs prometheus and promtool",
)


def get(url, **params):
    response = requests.get(url, params, timeout=TIMEOUT_S)
    response.raise_for_status()
    return response


def use(cluster):
    for node in cluster.nodes:
        node.pipeline(("SET", "k", "v"), ("GET", "k"), ("GET", "missing"), ("INCR", "k"))


@pytest.fixture(scope="module")
def cluster(tmp_path_factory):
    with Cluster(tmp_path_factory.mktemp("monitoring") / "cluster", 3) as cluster:
        use(cluster.start())
        yield cluster


@pytest.fixture
def proxy(cluster):
    proxy = Proxy(cluster).start()
    yield proxy
    proxy.stop()


@pytest.fixture
def query(cluster, proxy, tmp_path, cleanup):
    """Evaluates PromQL on a Prometheus that scrapes the cluster with the example configuration."""
    config = yaml.safe_load((DEPLOY / "prometheus.yml").read_text())
    config["global"] = {"scrape_interval": "500ms", "evaluation_interval": "500ms"}
    targets = [node.http_address for node in cluster.nodes]
    config["scrape_configs"][0]["static_configs"][0]["targets"] = targets
    config["scrape_configs"][1]["static_configs"][0]["targets"] = [proxy.http_address]
    (tmp_path / "config.yml").write_text(yaml.safe_dump(config))
    shutil.copy(DEPLOY / "alerts.yml", tmp_path)
    address = f"{HOST}:{cluster.reserve_port()}"
    files = ["--config.file=config.yml", "--storage.tsdb.path=data"]
    process = subprocess.Popen(
        ["prometheus", *files, "--web.listen-address", address], cwd=tmp_path
    )
    cleanup.callback(process.wait)
    cleanup.callback(process.kill)
    return lambda expr: get(f"http://{address}/api/v1/query", query=expr).json()["data"]["result"]


@pytest.mark.slow
@needs_prometheus
@pytest.mark.parametrize(
    "command",
    ["check config prometheus.yml", "check rules alerts.yml", "test rules alerts_test.yml"],
)
def test_promtool_accepts_the_files(command):
    subprocess.check_call(["promtool", *command.split()], cwd=DEPLOY)


@needs_prometheus
def test_promtool_accepts_the_metrics(cluster):
    for node in cluster.nodes:
        metrics = get(node.url + "/metrics").content
        subprocess.run(["promtool", "check", "metrics"], input=metrics, check=True)


@needs_prometheus
@pytest.mark.slow
def test_every_grafana_query_returns_data(cluster, query):
    def has_data(expr):
        use(cluster)
        return any(series["value"][1] != "NaN" for series in query(expr))

    poll("all targets to be scraped", lambda: query("sum(up) == 4"))
    for panel in json.loads((DEPLOY / "grafana.json").read_text())["panels"]:
        for target in panel.get("targets", []):
            expr = target["expr"].replace("$cluster", "main").replace("$__rate_interval", "1m")
            poll(expr, lambda expr=expr: has_data(expr))
    assert query('ALERTS{alertstate="firing"}') == []


def test_every_alert_has_a_runbook_and_a_rule_test():
    tests = (DEPLOY / "alerts_test.yml").read_text()
    for rule in RULES:
        name = rule["alert"]
        assert rule["annotations"]["runbook_url"].endswith(f"MONITORING.md#{name.lower()}")
        assert f"### {name}\n" in GUIDE
        assert f"alertname: {name}\n" in tests


def test_metrics_match_stats_alerts_and_docs(cluster, proxy, cleanup):
    leader = cluster.leader_first()[0]
    url = leader.url
    # The backup's metrics exist only after a report.
    leader.call("RAFT", "BACKEDUP", time.time_ns() // 1_000_000, "GAP", 1)
    # The gap would fire an alert in another test of this cluster.
    cleanup.callback(leader.call, "RAFT", "BACKEDUP", 0)
    exported = set(re.findall(r"# TYPE raftkv_(\w+)", get(url + "/metrics").text))
    assert exported == {name for name, value in get(url + "/stats").json().items() if value != {}}
    assert {name for name in exported if f"`{name}`" not in GUIDE} == set()
    exported |= set(re.findall(r"# TYPE raftkv_(\w+)", proxy.get("/metrics").text))
    used = re.findall(r"raftkv_(\w+?)(?:_bucket)?\b", " ".join(rule["expr"] for rule in RULES))
    assert set(used) - exported <= {"certificate_expiry_timestamp_seconds"}


def test_metrics_show_the_backup_age_and_a_migration(node):
    def stats():
        return get(node.url + "/stats").json()

    node.call("RAFT", "BACKEDUP", time.time_ns() // 1_000_000 - 600_000)
    assert stats()["backup_age_seconds"] == pytest.approx(600, abs=30)
    node.call("RAFT", "BACKEDUP", 0)
    assert "backup_age_seconds" not in stats()
    node.call("MIRROR", "SET", "position")
    assert stats()["mirror"] == 1
    node.call("MIRROR", "END")
    assert stats()["mirror"] == 0


def test_info_counts_commands_errors_and_lookups(cluster):
    node = cluster.leader_first()[1]
    node.call("CONFIG", "RESETSTAT")
    use(cluster)
    get(node.url + "/kv/k")
    node.pipeline(("GET",), ("SET", "brief", 1, "PX", 1))
    wait_for("expiry", lambda: node.info()["expired_keys"] == 1)
    info = node.info()
    assert re.fullmatch(r"calls=2,usec=\d+,.*rejected_calls=1,failed_calls=0", info["cmdstat_get"])
    assert re.fullmatch(r"calls=1,.*rejected_calls=0,failed_calls=1", info["cmdstat_incr"])
    assert info["errorstat_ERR"] == "count=2"
    assert (info["keyspace_hits"], info["keyspace_misses"]) == (2, 1)
    node.call("CONFIG", "RESETSTAT")
    assert not {"cmdstat_get", "errorstat_ERR"} & set(node.info())


def test_metrics_show_a_failover(new_cluster):
    leader, survivor, _ = new_cluster(3, LONG_REQUESTS).start().leader_first()

    def stats():
        return get(survivor.url + "/stats").json()

    before, peer, errors = stats(), str(leader.id), "peer_transport_errors_total"
    leader.kill()
    survivor.call("SET", "k", "v")
    assert stats()["elections_total"] > before["elections_total"]
    assert stats()["peer_connected"][peer] == 0
    wait_for("lag", lambda: stats()["peer_lag_entries"].get(peer))
    wait_for("a transport error", lambda: stats()[errors][peer] > before[errors][peer])
