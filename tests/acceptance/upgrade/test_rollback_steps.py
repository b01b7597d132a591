"""The steps for going back to the previous release name every setting that it refuses."""

import re
import subprocess

import pytest
from harness import ROOT

PAGE = "docs/CONFIGURATION.md"


def settings(commit):
    """Each release's tests compare this page's table with its code."""
    show = ["git", "show", f"{commit}:{PAGE}"]
    page = subprocess.check_output(show, cwd=ROOT, text=True) if commit else (ROOT / PAGE).read_text()
    keys = set(re.findall(r"^\| `([a-z_.]+)` \|", page, re.MULTILINE))
    assert "raft.lease" in keys
    return keys


# A clone without the history has no old binaries either.
@pytest.mark.usefixtures("old_bin")
def test_rollback_names_the_new_settings():
    commit = re.search(r"\nreleased_commit=(\w+)", (ROOT / ".ci/common.sh").read_text())[1]
    steps = (ROOT / "docs/UPGRADE.md").read_text().split("\n## Roll back\n")[1].split("\n## ")[0]
    assert {key for key in settings(None) - settings(commit) if f"`{key}`" not in steps} == set()
