"""The responses about work queues."""

from typing import Annotated, Literal, NotRequired, TypedDict

from raftkv.api.rest.schemas.fields import AtRevision, Base64, Count, doc, example
from raftkv.api.rest.schemas.leases import LeaseId, TtlMs

JobId = Annotated[Count | None, doc("Null for a job whose key was written by hand, without a number.", 7)]


class JobAdded(AtRevision):
    id: Annotated[Count, example(7)]


class Job(TypedDict):
    """The job is in `value` if it is UTF-8, and otherwise in `base64`. A large value that was uploaded to
    the job's key has neither, and must be read from `key`."""

    id: JobId
    key: NotRequired[Annotated[str, example("mail/jobs/000000000007")]]
    key_base64: NotRequired[Base64]
    value: NotRequired[Annotated[str, example("a letter")]]
    base64: NotRequired[Base64]
    attempt: Annotated[Count, doc("The number of this attempt, starting at 1.", 1)]
    previous_error: Annotated[str, doc("Why the previous attempt failed, if that is known.", "")]
    lock: NotRequired[Annotated[str, doc("The lock for fenced writes.", "mail/fence/000000000007")]]
    lock_base64: NotRequired[Base64]
    token: Annotated[Count, doc("The fencing token.", 57)]
    lease: LeaseId
    ttl_ms: TtlMs


class DeadLetter(TypedDict):
    id: JobId
    attempts: Annotated[Count, example(10)]


DeadLetters = Annotated[list[DeadLetter], doc("Jobs that this request found without attempts left.", [])]


class JobClaim(TypedDict):
    job: Job | None
    dead_letters: DeadLetters
    invited: Annotated[bool, doc("A job is ready, and another request is needed to claim it.", False)]
    waited_ms: Annotated[Count, doc("How long the request waited before the job's TTL started.", 0)]
    waiters: Annotated[Count, doc("The number of workers that wait for this queue on this node.", 0)]


class JobFinished(AtRevision):
    state: Annotated[Literal["completed", "ready", "delayed", "dead"], example("completed")]


class NextJob(JobFinished):
    """`revision` and `state` describe the completed job. If the next job is offloaded or larger than 64 KiB,
    its value is omitted, and must be read from its `key`."""

    job: Job | None
    dead_letters: DeadLetters


class QueueStats(AtRevision):
    waiting: Annotated[Count, doc("Jobs that are ready for a worker.", 120)]
    delayed: Annotated[Count, doc("Jobs whose delay or backoff has not ended.", 3)]
    taken: Annotated[Count, doc("Jobs that workers are running.", 8)]
    dead: Annotated[Count, doc("Dead letters.", 1)]
