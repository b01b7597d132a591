name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  build:
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    container:
      image: rust:1.100-bookworm
      # Docker's default filter denies io_uring, so the profile would cover the wrong storage engine.
      options: --init --security-opt seccomp=unconfined
    steps:
      - uses: actions/checkout@v6
        with:
          persist-credentials: false
      - name: Check that the tag matches the version
        run: |
          version=$(sed -n 's/^version = "\(.*\)"/\1/p' Cargo.toml)
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
            echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has version $version" >&2
            exit 1
          fi
      - uses: ./.github/actions/setup
      - name: Install the programs that train the profile, and build the packages
        shell: bash
        run: |
          source .ci/common.sh
          install_packages python3-venv wrk
          install_node_packages
          install_conda_program VALKEY_SERVER valkey-9 valkey-server=9.1.0 valkey-server
          PATH=$PATH:${VALKEY_SERVER%/*} deploy/release.sh
      - uses: actions/upload-artifact@v6
        with:
          name: packages
          path: |
            target/packages/release/*.tar.gz
            target/packages/release/*.deb
            target/packages/release/SHA256SUMS
          if-no-files-found: error

  # Only this job can write to the repository, and it runs none of the code that is built.
  draft:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          name: packages
      - run: sha256sum --check SHA256SUMS
      - name: Create a draft release
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
        run: |
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag \
            --title "raftkv ${GITHUB_REF_NAME#v}" --notes "CHANGELOG.md lists the changes." \
            ./*.tar.gz ./*.deb SHA256SUMS
