"""A raftkv cluster whose nodes reach each other through the delaying relay in relay.c."""

import signal
import subprocess
import tomllib
from pathlib import Path

from servers import Raftkv

ROUND_TRIP_MS = 4


class RaftkvDistant(Raftkv):
    """Each node's advertised peer address belongs to the relay. Clients connect directly."""

    name = f"raftkv, 3 nodes, {ROUND_TRIP_MS} ms apart"
    round_trip_ms = ROUND_TRIP_MS

    def prepare(self) -> None:
        Raftkv.prepare(self)
        program = str(self.folder / "relay")
        subprocess.run(["cc", "-O2", "-o", program, Path(__file__).with_name("relay.c")], check=True)
        relay = [program, str(self.round_trip_ms * 1000 // 2)]
        members = tomllib.loads((self.folder / "node.toml").read_text())["cluster"]["node"]
        for command, member, port in zip(self.commands, members, self.spare_ports, strict=True):
            command += ["--set", f"listen.peer=127.0.0.1:{port}"]
            relay.append(f"{member['peer'].rpartition(':')[2]}:{port}")
        # Last, so that the nodes keep their positions in `processes`.
        self.commands.append(relay)

    def cut_off(self, position: int | None) -> None:
        """Silently block all peer traffic of one node, or of none."""
        self.processes[-1].send_signal(signal.SIGRTMIN + (0 if position is None else position + 1))
