name: Nightly

on:
  schedule:
    - cron: "17 2 * * *"
  workflow_dispatch:

permissions:
  contents: read

jobs:
  extended:
    strategy:
      fail-fast: false
      matrix:
        # Keep this list equal to all_parts in .ci/extended.
        part: [sweep, fuzz, soak, acceptance, timing, busy, overload, snapshots, suites, upgrade,
          partition, kubernetes, install, packages, portable, macos, instructions, features]
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # The partition test needs the runner's Docker engine, so it runs without a container.
    container:
      image: ${{ matrix.part != 'partition' && 'rust:1.100-bookworm' || '' }}
      options: --init --privileged
    steps:
      - uses: actions/checkout@v6
        with:
          # Several parts use the previous release or earlier charts from the history.
          fetch-depth: 0
          persist-credentials: false
      - uses: ./.github/actions/setup
      - run: .ci/extended ${{ matrix.part }}

  advisories:
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - uses: ./.github/actions/setup
      - name: cargo deny check advisories
        run: |
          source .ci/common.sh
          install_conda_program CARGO_DENY cargo-deny-0.19 cargo-deny=0.19.0 cargo-deny
          "$CARGO_DENY" --locked check advisories
