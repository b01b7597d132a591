"""Every value of the chart takes effect, gets a warning or is refused."""

import re

import pytest
import yaml
from chart import CHART, environment
from commands import manual_section, run
from harness import BIN


def values_file(*assignments):
    """Turn `a.b: 1` into nested YAML. Only Helm parses the value, and `--set` has no floats."""
    lines = []
    for assignment in assignments:
        path, value = assignment.split(": ", 1)
        *parents, key = path.split(".")
        lines.append(
            "".join(f"{it}: {{" for it in parents) + f"{key}: {value}" + "}" * len(parents)
        )
    return "\n".join(lines)


class Rendered:
    def __init__(self, *assignments, chart=CHART, flags=()):
        command = ("helm", "template", "raftkv", chart, "-f", "-", *flags)
        self.text = run(*command, stdin=values_file(*assignments))
        self.objects = {item["kind"]: item for item in yaml.safe_load_all(self.text)}
        stateful_set = self.objects["StatefulSet"]
        self.warnings = stateful_set["metadata"].get("annotations", {}).get("raftkv/warnings", "")
        self.pod = stateful_set["spec"]["template"]["spec"]
        (self.container,) = self.pod["containers"]


@pytest.mark.parametrize(
    ("assignment", "advice"),
    [
        ("persistence.storageClassName: fast", "size, storageClass"),
        ("persistence.enabled: false", "existing release"),
        ("backup.enable: true", "enabled"),
        ("backup.s3: {bucket: {name: mine}}", "unknown"),
        ("image.registry: example.com", "repository"),
        ("service.port: 6379", "unknown"),
        ("serviceMonitor.additionalLabels: {release: prometheus}", "labels"),
        ("settings.limit: {max_memory: 1gb}", "limits"),
        ("settings.limits.maxmemory: 1gb", "max_memory"),
        ("settings.client.port: 6379", "unknown"),
        ("global: {storageClass: fast}", "parent chart"),
        ("enabled: false", "parent chart"),
        ("image.tag: 1.10", '"1.1"'),
        ("image.tag: 1.0", '"1"'),
        ("image.tag: 0123456", '"42798"'),
        ("image.tag: 1234e56", "quote"),
        ("image.tag: 12345678901234567890", "quote"),
        ("image.tag: 0", "unset"),
        ("persistence.storageClass: no", "unset"),
        ("persistence.storageClass: 20261231", "quote"),
        ("settings.cluster.name: 1.10", '"1.1"'),
        ("settings.client.unix_socket_permissions: 0660", '"432"'),
        ("settings.client.drain_ms: soon", "60s"),
        ("settings.client.drain_ms: 34s", "35000"),
        ("settings.client.drain_ms: null", "auto"),
        ("persistence.size: 8", "8Gi"),
        ("persistence.size: 512m", "8Gi"),
        ("continuousBackup.size: '32'", "8Gi"),
        ("backup.enabled: 'false'", "read as false"),
        ("serviceMonitor.enabled: never", "read as true"),
    ],
)
def test_doubtful_value_gets_a_warning(assignment, advice):
    (warning,) = Rendered(assignment).warnings.splitlines()
    assert warning.startswith(f"WARNING: {assignment.partition(':')[0]} ")
    assert advice in warning


def test_label_that_the_chart_sets_gets_a_warning():
    rendered = Rendered("serviceMonitor.labels: {app.kubernetes.io/name: mine}")
    assert "app.kubernetes.io/name is ignored" in rendered.warnings


def test_warning_omits_the_value_of_an_unknown_key():
    assert "hunter2" not in Rendered("image.password: hunter2").text


def test_valid_values_get_no_warning():
    rendered = Rendered(
        "persistence.size: 10000000000",
        "podSecurityContext.runAsUser: 1000680000",
        "settings: {limits: {max_memory: 1073741824}, upgrade: {hold: true}}",
        "service.annotations: {mine: 'true'}",
        "serviceMonitor: {enabled: true, labels: {release: prometheus}}",
        "backup.enable: null",
        flags=["--set=image.tag=20261231"],
    )
    assert rendered.warnings == ""
    assert '"runAsUser":1000680000' in rendered.text
    assert environment(rendered.container)["RAFTKV_LIMITS_MAX_MEMORY"] == "1073741824"


def test_values_of_a_parent_chart_get_no_warning(tmp_path):
    (tmp_path / "Chart.yaml").write_text("{apiVersion: v2, name: parent, version: 1.0.0}")
    run("helm", "package", CHART, "-d", tmp_path / "charts")
    values = "global.domain: mine", "raftkv: {enabled: true, backup: {enable: true}}"
    (warning,) = Rendered(*values, chart=tmp_path).warnings.splitlines()
    assert "backup.enable " in warning


def test_chart_knows_every_setting():
    table = manual_section("CONFIGURATION.md", "Settings")
    documented = set(re.findall(r"^\| `(\w+\.\w+)`", table, re.MULTILINE))
    sections = yaml.safe_load((CHART / "known-values.yaml").read_text())["settings"]
    known = {f"{section}.{key}" for section, keys in sections.items() for key in keys}
    assert known == documented | {"listen.client", "listen.peer", "listen.http", "upgrade.hold"}


def test_numeric_names_keep_their_digits():
    backup = "backup: {enabled: true, file: 20261230, existingClaim: 20261229}"
    rendered = Rendered("image.tag: 20261231", backup)
    assert rendered.container["image"] == "raftkv:20261231"
    job = rendered.objects["CronJob"]["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    assert "/backup/20261230" in job["containers"][0]["command"]
    assert job["volumes"][0]["persistentVolumeClaim"]["claimName"] == "20261229"


@pytest.mark.parametrize(
    ("value", "is_on"),
    [(it, True) for it in ("true", "'true'", "'yes'", "1")]
    + [(it, False) for it in ("'false'", "'False'", "'no'", "'off'", "'0'", "''", "0", "null")],
)
def test_quoted_booleans_take_effect(value, is_on):
    backup = f"backup: {{enabled: {value}, existingClaim: mine}}"
    objects = Rendered(backup, f"serviceMonitor.enabled: {value}").objects
    assert ("CronJob" in objects, "ServiceMonitor" in objects) == (is_on, is_on)


def test_join_keeps_the_first_pod_of_a_grown_cluster_from_bootstrapping():
    peers = [f"raftkv-{n}.raftkv-headless.default.svc.cluster.local:7201" for n in range(3)]

    def joined_by(ordinal, *assignments):
        rendered = Rendered("initialMembers: 1", *assignments, flags=["-n", "default"])
        assert rendered.warnings == ""
        variables = environment(rendered.container) | {"RAFTKV_HOSTNAME": f"raftkv-{ordinal}"}
        shown = run("env", *map("=".join, variables.items()), BIN / "raftkvd", "check")
        return re.findall(r"^\s*join\W+(.*)", shown, re.MULTILINE)

    assert joined_by(0) == []
    assert joined_by(0, f"join: {peers[1:]}") == [", ".join(peers[1:])]
    # A node refuses a list that has its own address.
    assert joined_by(1, f"join: {peers[1:]}") == peers[:1]


def test_null_setting_is_unset():
    rendered = Rendered("settings: {log: {file: null}, client: {cluster_view: null}}")
    assert "null" not in environment(rendered.container).values()


@pytest.mark.parametrize(
    "drain",
    ["60s", "2m", "1m 30s", "1.5min", "90 seconds", "45000ms", "45000millis", "6e4", "0", "''"]
    + ["'60000'", "'060000'", "'60_000'", "auto"],
)
def test_chart_and_server_read_the_same_drain(drain):
    rendered = Rendered(f"settings.client.drain_ms: {drain}")
    name = "RAFTKV_CLIENT_DRAIN_MS"
    shown = run("env", f"{name}={environment(rendered.container)[name]}", BIN / "raftkvd", "check")
    drain_ms = int(re.search(r"drain_ms\D+(\d+)", shown)[1])
    assert rendered.pod["terminationGracePeriodSeconds"] == drain_ms // 1000 + 25
    if drain_ms < 35000:
        (warning,) = rendered.warnings.splitlines()
        assert "too short" in warning
    else:
        assert rendered.warnings == ""


def test_single_node_needs_no_drain():
    values = "replicas: 1", "initialMembers: 1", "settings.client.drain_ms: 0"
    assert Rendered(*values).warnings == ""


def test_unusual_duration_gets_the_longest_grace_period():
    assert Rendered("settings.client.drain_ms: 0.1h").pod["terminationGracePeriodSeconds"] == 625


@pytest.mark.parametrize(
    ("assignment", "cause"),
    [
        ("continuousBackup.enabled: 'false'", "boolean"),
        ("spreadOverZones: 'false'", "boolean"),
        ("podAnnotations.scrape: true", "string"),
        ("nodeSelector.ssd: true", "string"),
        ("image.pullSecrets: [mine]", "imagePullSecrets"),
        ("resources.limit: {memory: 1Gi}", "resources.limit"),
        ("resources.requests.memory: 512m", "fractional byte"),
        ("podSecurityContext.runAsUsr: 1", "runAsUsr"),
        ("persistence.size: 8GB", "quantities"),
        ("persistence.storageClass: '-'", "storageClass"),
    ],
)
def test_helm_or_kubernetes_reports_the_other_mistakes(api_server, assignment, cause):
    script = 'helm install raftkv "$0" -f - 2>&1; helm uninstall raftkv --ignore-not-found'
    assert cause in run("sh", "-c", script, CHART, stdin=values_file(assignment))
