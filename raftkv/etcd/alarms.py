"""etcd's alarms, for `etcdctl alarm`, `/health` and `Status`.

In etcd an alarm is what rejects writes, until an operator clears it. raftkv rejects writes without one, so
its alarms only inform, and those that a node raises itself end with their cause.
"""

from __future__ import annotations

from typing import NamedTuple

from raftkv.api.reads import leader_read
from raftkv.api.request import Request
from raftkv.errors import BadRequest
from raftkv.etcd import messages_pb2 as pb
from raftkv.etcd.conversions import header, member_id
from raftkv.service.kv_service import KVService


class Alarm(NamedTuple):
    member_id: int
    kind: pb.AlarmType


def local_alarms(service: KVService) -> list[Alarm]:
    """Returns the alarms that follow from this node's own state, without those that clients have raised."""
    capacity, state_bytes = service.capacity, service.machine.bytes
    member = member_id(service, service.name)
    alarms = []
    if capacity.refusing(state_bytes) or capacity.quota.has_rejected(state_bytes):
        alarms.append(Alarm(member, pb.NOSPACE))
    if service.consensus.status().agreement.divergence is not None:
        alarms.append(Alarm(member, pb.CORRUPT))
    return alarms


class Alarms:
    """The leader keeps the alarms that clients raise in memory, and lists them with its own.

    They last for the leader's term. The next leader does not know them, so nobody could clear them there,
    and they must not return if this node leads again.
    """

    def __init__(self) -> None:
        self._raised: dict[Alarm, None] = {}  # by clients, in the order in which they were raised
        self._term = 0  # in which they were raised

    async def alarm(self, request: Request, message: pb.AlarmRequest) -> pb.AlarmResponse:
        """Any caller may list alarms, which `etcdctl endpoint health` does. Changes need an operator."""
        service, named = request.service, Alarm(message.memberID, message.alarm)
        if message.action != pb.AlarmRequest.GET:
            request.caller.check_operator()
        await leader_read(request)
        self._enter_term(service.leadership.term)
        if message.action == pb.AlarmRequest.GET:
            reported = [alarm for alarm in self._all(service) if message.alarm in (pb.NONE, alarm.kind)]
        elif message.action == pb.AlarmRequest.ACTIVATE:
            _audit(request)
            self._raised[named] = None
            reported = [named]
        elif message.action == pb.AlarmRequest.DEACTIVATE:
            _audit(request)
            reported = self._clear(service, named)
        else:
            raise BadRequest(f"action must be GET, ACTIVATE or DEACTIVATE, not {message.action}")
        alarms = [pb.AlarmMember(memberID=member, alarm=kind) for member, kind in reported]
        return pb.AlarmResponse(header=header(service), alarms=alarms)

    def _enter_term(self, term: int) -> None:
        if term != self._term:
            self._term = term
            self._raised.clear()

    def _all(self, service: KVService) -> list[Alarm]:
        return list(dict.fromkeys((*self._raised, *local_alarms(service))))

    def _clear(self, service: KVService, alarm: Alarm) -> list[Alarm]:
        """Returns the alarm if this has ended it."""
        was_raised = alarm in self._all(service)
        self._raised.pop(alarm, None)
        if alarm == Alarm(member_id(service, service.name), pb.NOSPACE):
            service.capacity.quota.forget_rejection()
        return [alarm] if was_raised and alarm not in self._all(service) else []


def _audit(request: Request) -> None:
    """Audits a change of alarms. The pipeline does not audit this method, since every caller may use it."""
    audit, revision = request.admission.audit, request.service.machine.revision
    audit.check()
    audit.done(
        request.caller.who, request.log_name, status=200, revision=revision, request_id=request.request_id
    )
