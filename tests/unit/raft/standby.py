"""Three engines, and a learner that stays one."""

from raftkv.raft.membership import Demote
from tests.unit.raft.bench import Trio
from tests.unit.raft.core.failover import others


class WithStandby(Trio):
    names = ("n1", "n2", "n3", "n4")

    def __init__(self):
        super().__init__()
        self.leader = self.elect()
        self.dead, self.follower, self.standby = others(self, self.leader)
        self.wait(0.3)
        self.change(Demote(self.standby.name))

    def change(self, change):
        self.leader.engine.change_membership(change, lambda _: None)
        self.wait(0.3)
