# shellcheck shell=bash
# The tools that compile for other systems. Source it from the repository root.
#
# Zig is the C compiler and the linker. It includes the symbols of every glibc release, so the
# binaries need only the release named here, whichever one the build machine has.

# shellcheck disable=SC2034
oldest_glibc=2.28

# Installs cargo-zigbuild and the standard libraries of the given targets.
use_cross_tools() {
  [ -x target/zig/bin/pip ] || python3 -m venv target/zig
  target/zig/bin/pip install -q --disable-pip-version-check -r deploy/cross-requirements.txt
  export PATH=$PATH:$PWD/target/zig/bin CARGO_ZIGBUILD_PYTHON_PATH=$PWD/target/zig/bin/python3
  rustup target add "$@"
}
