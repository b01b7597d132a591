"""Rendering the Helm chart."""

import yaml
from commands import DEPLOY, run

CHART = DEPLOY / "helm/raftkv"
BACKUP = "backup.enabled=true,backup.existingClaim=backups"
TLS = f"{BACKUP},tls.existingSecret=tls,auth.existingSecret=auth"
MUTUAL_TLS = f"{TLS},tls.requireClientCertificates=true"


def pod_specs(values):
    """The server's pod spec, followed by the backup job's if there is one."""
    text = run("helm", "template", "raftkv", CHART, "-n", "default", "--set", values)
    specs = {item["kind"]: item["spec"] for item in yaml.safe_load_all(text)}
    owners = [specs["StatefulSet"]]
    if "CronJob" in specs:
        owners.append(specs["CronJob"]["jobTemplate"]["spec"])
    return [owner["template"]["spec"] for owner in owners]
