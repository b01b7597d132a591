"""The Helm chart against a real kube-apiserver, without controllers or a kubelet."""

import base64
import json
import os
import re
import secrets
from pathlib import Path

import pytest
from chart import BACKUP, CHART, MUTUAL_TLS, TLS, pod_specs, render
from commands import DEPLOY, background, run
from harness import BIN, HOST, Cluster, wait_for


@pytest.fixture(scope="module")
def api_server(tmp_path_factory):
    root = tmp_path_factory.mktemp("kubernetes") / "api"
    with Cluster(root, 0) as stack, pytest.MonkeyPatch.context() as patch:
        patch.chdir(root)
        patch.setenv("KUBECONFIG", str(root / "config"))
        patch.setenv("KUBECACHEDIR", str(root / "cache"))
        client, peer = (f"http://{HOST}:{stack.reserve_port()}" for _ in range(2))
        port, token = stack.reserve_port(), secrets.token_hex()
        Path("tokens").write_text(f"{token},admin,1,system:masters\n")
        run("openssl", "genrsa", "-out", "accounts.key", "2048")
        etcd = f"""etcd --log-level=error --listen-client-urls={client}
            --advertise-client-urls={client} --listen-peer-urls={peer}
            --initial-advertise-peer-urls={peer} --initial-cluster=default={peer}"""
        server = f"""kube-apiserver --etcd-servers={client} --cert-dir=. --token-auth-file=tokens
            --bind-address={HOST} --advertise-address={HOST} --secure-port={port}
            --endpoint-reconciler-type=none --authorization-mode=RBAC
            --service-account-issuer=test --service-account-key-file=accounts.key
            --service-account-signing-key-file=accounts.key"""
        for command in (etcd, server):
            stack.enter_context(background(*command.split()))
        for arguments in (
            f"set-cluster test --server=https://{HOST}:{port}",
            "set-cluster test --certificate-authority=apiserver.crt",
            f"set-credentials test --token={token}",
            "set-context test --cluster=test --user=test",
            "use-context test",
        ):
            run("kubectl", "config", *arguments.split())
        wait_for("the API server", lambda: run("kubectl", "create", "sa", "default"), 120)
        run("kubectl", "label", "ns", "default", "pod-security.kubernetes.io/enforce=restricted")
        definition = Path(__file__).with_name("servicemonitor-crd.yaml")
        run("kubectl", "create", "-f", definition)
        run("kubectl", "wait", "--for=condition=Established", "-f", definition)
        yield


@pytest.mark.parametrize(
    "values",
    ["replicas=3", f"{TLS},antiAffinity=preferred", f"{MUTUAL_TLS},serviceMonitor.enabled=true"],
    ids=["default", "tls", "everything"],
)
def test_chart_installs_and_upgrades(api_server, values):
    dry_run = ("kubectl", "create", "--dry-run=server", "--validate=strict", "-f", "-")
    release = ("raftkv", CHART, "--set", values)
    run("helm", "lint", "--strict", CHART, "--set", values)
    run(*dry_run, stdin=run("helm", "template", *release))
    # The security standard is enforced on pods only, not on their templates.
    for spec in pod_specs(values):
        spec.setdefault("volumes", []).append({"name": "data", "emptyDir": {}})
        pod = {"apiVersion": "v1", "kind": "Pod", "metadata": {"name": "pod"}, "spec": spec}
        run(*dry_run, stdin=json.dumps(pod))
    run("helm", "install", *release)
    try:
        assert "RAFT ADD 5 " in run("helm", "upgrade", *release, "--set", "replicas=5,image.tag=2")
        listed = run("kubectl", "get", "sts/raftkv", "svc/raftkv-headless", "-o", "json")
        stateful_set, headless = (item["spec"] for item in json.loads(listed)["items"])
        assert stateful_set["podManagementPolicy"] == "Parallel"
        assert stateful_set["serviceName"] == "raftkv-headless"
        assert headless["publishNotReadyAddresses"]
        assert headless["selector"] == stateful_set["template"]["metadata"]["labels"]
    finally:
        run("helm", "uninstall", "raftkv")
    if "continuousBackup" in values:
        # The claim outlives the release. No controller runs here to remove its finalizer.
        claim = "pvc/raftkv-continuous-backup"
        run("kubectl", "patch", claim, "-p", '{"metadata": {"finalizers": null}}')
        run("kubectl", "delete", claim)


def test_continuous_backup_has_its_own_labels_and_claim():
    assert not {"Deployment", "PersistentVolumeClaim"} & set(render("replicas=3"))
    objects = render(BACKUP)
    pod, claim = objects["Deployment"]["spec"]["template"], objects["PersistentVolumeClaim"]
    assert not objects["Service"]["spec"]["selector"].items() <= pod["metadata"]["labels"].items()
    (volume,) = pod["spec"]["volumes"]
    assert volume["persistentVolumeClaim"]["claimName"] == claim["metadata"]["name"]
    assert claim["metadata"]["annotations"] == {"helm.sh/resource-policy": "keep"}

    objects = render(f"{BACKUP},continuousBackup.existingClaim=mine")
    (volume,) = objects["Deployment"]["spec"]["template"]["spec"]["volumes"]
    assert volume["persistentVolumeClaim"]["claimName"] == "mine"
    assert "PersistentVolumeClaim" not in objects


def test_documented_password_is_a_valid_bearer_token(api_server, monkeypatch):
    page = (DEPLOY.parent / "docs/KUBERNETES.md").read_text()
    (commands,) = (block for block in page.split("```sh\n") if "create secret" in block)
    monkeypatch.setenv("PATH", str(BIN), prepend=os.pathsep)
    run("bash", "-eo", "pipefail", "-c", commands.partition("```")[0])
    encoded = run("kubectl", "get", "secret/raftkv-auth", "-o", "jsonpath={.data.password}")
    assert re.fullmatch(rb"[!-~]+", base64.b64decode(encoded))


@pytest.mark.parametrize(
    ("values", "drain_ms", "grace_s"),
    [
        ("replicas=3", "5000", 30),
        ("settings.client.drain_ms=600000", "600000", 625),
        ("settings.client.drain_ms=null", None, 25),
    ],
)
def test_grace_period_outlasts_the_drain(values, drain_ms, grace_s):
    (spec,) = pod_specs(values)
    env = {item["name"]: item.get("value") for item in spec["containers"][0]["env"]}
    assert env.get("RAFTKV_CLIENT_DRAIN_MS") == drain_ms
    assert spec["terminationGracePeriodSeconds"] == grace_s


@pytest.mark.parametrize(
    ("values", "cause"),
    [
        ("replicas=1", "below initialMembers"),
        ("replicaCount=5", "not allowed"),
        ("tls.enabled=true", "not allowed"),
        ("backup.enabled=true", "needs backup.existingClaim"),
        ("continuousBackup.retention=1d", "not allowed"),
        ("continuousBackup.keep=7", "string"),
        ("tls.requireClientCertificates=true", "needs tls.existingSecret"),
    ],
)
def test_invalid_values_are_refused(values, cause):
    with pytest.raises(ChildProcessError, match=cause):
        pod_specs(values)
