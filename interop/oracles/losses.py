"""Restores and salvages, for both oracles. Each function returns one that rolls back to the current state."""

from collections.abc import Callable

from interop.harness import run
from interop.millrace import Millrace

RollBack = Callable[[], None]


def prepare_restore(cluster: Millrace) -> RollBack:
    """The restore leaves one node."""
    backup = cluster.context.directory / "backup"
    cluster.cli("backup", backup)
    return lambda: cluster.restore(backup)


def prepare_salvage(cluster: Millrace) -> RollBack:
    """The only node will lose the segments that it begins after this restart."""
    ((node, data),) = cluster.data.items()
    cluster.kill(node)
    kept = set(data.glob("log/segment-*"))
    cluster.restart_reconfigured(node)

    def damage_and_salvage() -> None:
        cluster.kill(node)
        for segment in set(data.glob("log/segment-*")) - kept:
            segment.unlink()
        run(cluster.binary, "cluster", "recover", "--dir", data, "--accept-loss")
        cluster.restart(node)

    return damage_and_salvage
