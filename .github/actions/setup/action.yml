name: Set up
description: Install the tools that the scripts use but do not install themselves.
runs:
  using: composite
  steps:
    # In a container, another user owns the checkout, and Git would refuse to read its history.
    - run: git config --global --add safe.directory "$GITHUB_WORKSPACE"
      shell: bash
    - uses: mamba-org/setup-micromamba@v3
      with:
        init-shell: none
    - uses: actions/setup-node@v6
      with:
        node-version: 26
