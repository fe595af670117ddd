"""Below level 5, renewals are not logged. Only the leader renews, in its memory."""

from __future__ import annotations

from collections.abc import Sequence

from raftkv.errors import NoLeader
from raftkv.levels import WITH_LOGGED_LEASES
from raftkv.service.consensus import Consensus
from raftkv.service.reads import LINEARIZABLE, Reads
from raftkv.service.writes import Writes
from raftkv.system.clock import Deadline


async def renew_in_memory(
    consensus: Consensus, writes: Writes, reads: Reads, ids: Sequence[int], deadline: Deadline
) -> list[int] | None:
    """Like `Leases.renew_all`. Returns None if the level has risen meanwhile, so that only the log counts.

    It renews before the read barrier, so that no lease ends during it. It renews again afterwards, because
    only then is it certain that this node still led when the request arrived.
    """
    writes.check_leads()
    term = consensus.leadership.term
    for lease in ids:
        consensus.keep_lease(lease)
    await reads.read_barrier(LINEARIZABLE, deadline=deadline)
    if consensus.machine.level >= WITH_LOGGED_LEASES:
        return None
    writes.check_leads()
    if consensus.leadership.term != term:
        raise NoLeader("the leader changed while the lease was renewed; try again")
    return [consensus.keep_lease(lease) or 0 for lease in ids]
