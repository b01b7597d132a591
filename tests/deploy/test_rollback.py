"""The manual's rollback, against the options that the old release has."""

import re

from commands import DEPLOY, manual_section, run, shell_blocks

RELEASE_030 = "978354d"


def test_rollback_to_030_uses_only_the_options_of_that_release():
    text = manual_section("UPGRADE.md", "Roll back to 0.3.0")
    blocks = shell_blocks(text)
    if "BACKUP.md#restore-a-backup" in text:
        blocks += shell_blocks(manual_section("BACKUP.md", "Restore a backup"))
    old_manual = run("git", "-C", DEPLOY.parent, "grep", "-h", "-e", "--", RELEASE_030, "docs")
    used, known = (set(re.findall(r"--[a-z-]+", it)) for it in ("".join(blocks), old_manual))
    assert used <= known
