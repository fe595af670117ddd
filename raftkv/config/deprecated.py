"""Settings that an earlier release had. They still work, with a warning, but `--help` does not list them.

Nothing may be removed from here: see docs/operate/upgrade.md. `client/deprecated.py` does the same for
the client.
"""

from __future__ import annotations

from collections.abc import Mapping
from typing import Any, Final, NamedTuple

from raftkv.config.kinds import SWITCH, integer
from raftkv.config.setting import Setting

# The help of each setting says what to do instead. None has a default, so that its use can be detected.
DEPRECATED: Final = (
    Setting(
        "rejoin",
        SWITCH,
        "Remove it: a member that is added again now always rejoins, and keeps its data directory.",
    ),
    Setting("snapshots_kept", integer(1, 10_000), "Use --backup-window instead."),
    Setting("snapshots_age_seconds_max", integer(0, 3_153_600_000), "Use --backup-window instead."),
    Setting(
        "workers",
        integer(0, 64),
        "Remove it: a node is one process. To use more cores, send clients to followers and learners.",
    ),
)
_KEPT_DEFAULT: Final = 10


class SnapshotRetention(NamedTuple):
    snapshots: int
    age_s_max: int  # 0 allows any age


def snapshot_retention(values: Mapping[str, Any], *, has_window: bool) -> SnapshotRetention | None:
    """Returns which snapshots to keep, or None if `--backup-window` decides. `values` has each deprecated
    setting, None where it is not set."""
    count, age_s = values["snapshots_kept"], values["snapshots_age_seconds_max"]
    if has_window or (count is None and age_s is None):
        return None
    return SnapshotRetention(count or _KEPT_DEFAULT, age_s or 0)


def deprecation_warnings(values: Mapping[str, Any], *, has_window: bool) -> list[str]:
    warnings = []
    for setting in DEPRECATED:
        if values[setting.name] is not None:
            ignored = has_window and setting.name.startswith("snapshots_")
            advice = "It is ignored, because --backup-window is set." if ignored else setting.help
            warnings.append(f"{setting.flag} ({setting.environment}) is deprecated. {advice}")
    return warnings
