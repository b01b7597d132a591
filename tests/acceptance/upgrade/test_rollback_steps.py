"""The steps for going back to a release name every setting that it refuses."""

import re
import subprocess

import pytest
from harness import ROOT

# The releases that have such steps, oldest first. The checkout succeeds the last one.
RELEASES = {"0.3.0": "978354d", "0.4.0": "a02ee56", "0.5.0": "150c3b6", "0.6.0": "1613c90"}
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
def test_each_rollback_names_the_settings_of_the_next_release():
    manual = (ROOT / "docs/UPGRADE.md").read_text()
    commits = [*RELEASES.values(), None]
    for (release, commit), successor in zip(RELEASES.items(), commits[1:], strict=True):
        steps = manual.split(f"### Roll back to {release}\n")[1].split("\n#")[0]
        added = settings(successor) - settings(commit)
        assert {key for key in added if f"`{key}`" not in steps} == set(), release
