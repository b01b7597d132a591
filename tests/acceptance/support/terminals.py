"""A pseudo-terminal, for programs that behave differently on one."""

import os
import pty
import select
from contextlib import ExitStack, suppress
from pathlib import Path

from harness import KIB, TIMEOUT_S

# A shell that starts the tests in the background makes them ignore SIGINT and SIGQUIT.
DEFAULT_SIGNALS = ["env", "--default-signal"]


def is_running(pid: int) -> bool:
    with suppress(FileNotFoundError, ProcessLookupError):
        return Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2][0] not in "ZX"
    return False


class Terminal:
    def __init__(self, cleanup: ExitStack) -> None:
        self.keyboard, self.device = pty.openpty()
        cleanup.callback(os.close, self.keyboard)
        cleanup.callback(os.close, self.device)
        self.screen = ""

    def type(self, text: str) -> None:
        os.write(self.keyboard, text.encode())

    def expect(self, text: str) -> None:
        while text not in self.screen:
            is_readable = select.select([self.keyboard], [], [], TIMEOUT_S)[0]
            assert is_readable, f"no {text!r} in {self.screen!r}"
            self.screen += os.read(self.keyboard, 4 * KIB).decode()
