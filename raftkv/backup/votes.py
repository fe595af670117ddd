"""The members' votes for a migration to another backup store. No I/O.

A member whose `--snapshots` is not the cluster's store says so through the log (`NominateStore`), with
the id of the store that it has found there. A member that has said nothing wants the recorded store. The
votes name URLs, because a store gets its id only once they have decided to create it.

The votes are kept in the replicated `ObjectTable`: `nominee` returns the URL that a member has voted for, and
`found_store` the id that it has found there.
"""

from __future__ import annotations

from collections.abc import Sized
from dataclasses import dataclass

from raftkv.kv.objects import ObjectTable
from raftkv.model import StoreIdentity


@dataclass(frozen=True, slots=True)
class Votes:
    """The votes as the node `name` sees them. Its own vote is `own_url`, even before the log has it."""

    name: str
    own_url: str
    recorded: StoreIdentity
    voters: tuple[str, ...]
    table: ObjectTable

    @property
    def are_ambiguous(self) -> bool:
        """Whether this node's store has the same URL as the recorded one, like a pool of the same name in
        another Ceph cluster."""
        return self.own_url == self.recorded.url

    def is_announced(self, own_id: str, *, uses_own_store: bool) -> bool:
        """Whether the replicated state has this node's vote, and the id of the store that it has found."""
        url, found = self.table.nominee(self.name) or self.recorded.url, self.table.found_store(self.name)
        return url == self.own_url and (found == own_id or (not found and uses_own_store))

    def agree_on_own_store(self) -> bool:
        return self._is_majority([voter for voter in self.voters if self._may_want_own_store(voter)])

    def other_agreed_url(self) -> str:
        """Returns the URL that a majority names, if this node names another, or else ""."""
        for url in map(self._url_of, self.voters):
            supporters = [voter for voter in self.voters if self._url_of(voter) == url]
            if url != self.own_url and self._is_majority(supporters):
                return url
        return ""

    def majority_has_found(self, store: StoreIdentity) -> bool:
        return self._is_majority(set(self.voters) - set(self.still_looking_for(store)))

    def still_looking_for(self, store: StoreIdentity) -> list[str]:
        """Returns the voters that have not found the store which this node has found."""
        others = (voter for voter in self.voters if voter != self.name)
        return [voter for voter in others if self.table.found_store(voter) != store.id]

    def _url_of(self, voter: str) -> str:
        if voter == self.name:
            return self.own_url
        return self.table.nominee(voter) or self.recorded.url

    def _may_want_own_store(self, voter: str) -> bool:
        """Two stores can have one URL, and a voter can't report the new one's id before that exists. So it
        counts as in favour unless it has found the recorded store there."""
        named = StoreIdentity(self._url_of(voter), self.table.found_store(voter))
        return voter == self.name or (named.url == self.own_url and named != self.recorded)

    def _is_majority(self, voters: Sized) -> bool:
        return len(voters) > len(self.voters) // 2
