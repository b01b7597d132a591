"""The server conforms to its OpenAPI document."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest
import requests
from harness import ROOT, TIMEOUT_S

DOCUMENT = ROOT / "src/driver/http/assets/openapi.json"
CONFIG = Path(__file__).with_name("schemathesis.toml")


def test_document_is_served(node):
    served = requests.get(node.url + "/openapi.json", timeout=TIMEOUT_S)
    assert served.json() == json.loads(DOCUMENT.read_text())


@pytest.mark.slow
def test_schemathesis(node, tmp_path):
    command = [sys.executable, "-m", "schemathesis.cli", "--config-file", CONFIG, "run", DOCUMENT]
    env = os.environ | {"PYTHONPATH": str(CONFIG.parent)}
    assert subprocess.call([*command, "--url", node.url], cwd=tmp_path, env=env, timeout=600) == 0
    node.wait_healthy()
