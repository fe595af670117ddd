"""One run in which a voter loses its disk before it has reported its retention, which few seeds reach.

python -m tests.sim.program.lost_voter
"""

from __future__ import annotations

import itertools
from unittest.mock import patch

from tests.sim.program import system


def main():
    system.install()  # This must precede the imports of raftkv.
    from raftkv.backup.expiry.agreed_retention import AgreedRetention
    from tests.sim.program.shape import Shape
    from tests.sim.program.world import World, run_program

    class LostVoterWorld(World):
        def _run_workload(self, calm_s):
            self._until(self.scheduler.now + calm_s + 2.0)
            self.record_fault(1.0)
            self.record_disruption("n3")
            self.lose_disk(self.nodes["n3"])

    def unless_lost(retention, name, table, announcement=AgreedRetention.announcement):
        return None if name == "n3" else announcement(retention, name, table)

    shapes = ((seed, Shape.of(seed)) for seed in itertools.count())
    seed = next(seed for seed, shape in shapes if shape.scenario == "members" and shape.has_store)
    with patch.object(AgreedRetention, "announcement", unless_lost):
        result = run_program(seed, 3, kind=LostVoterWorld)
    assert result.violation is None, result.message
    assert result.counts["lost voters removed"], result.counts


if __name__ == "__main__":
    main()
