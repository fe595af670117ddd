"""The connections between members: who may connect, and how messages travel.

**The problem.** The raft port can change all data, so unauthorized hosts must be kept out. A shared secret is
not enough: a member with an empty disk, a copied disk or an old address knows it too, and could break Raft's
guarantees. So two nodes first prove that they hold the cluster secret. Then each checks that the other is the
member that it claims to be, on the disk that the cluster knows. A rejection says what is wrong and what to
do.

**Where to start.**

    transport.py      the interface for the node: members, secrets, sending
    outbound.py       dials each member, and keeps that connection
    inbound.py        accepts connections, and delivers their messages
    context.py        the limits, callbacks, checks and TCP options that both directions share
    handshake.py      proves the secret
    admission.py      decides whom to admit
    frames.py         frames that nobody can alter, replay or drop unnoticed
    pings.py          checks each connection from end to end
    tunnel.py         byte streams over the same connections, for requests that need the leader
    forming.py        the bootstrap of a new cluster
    identity.py       `identity.json`: the node's name, its disk's ID and its cluster
    known_members.py  members that the node's own log does not name yet, or that run at a new address

**Threads.** Everything here runs on the node's event loop, so nothing needs a lock. The exception is
`identity.py`, whose functions block on the disk.

**Concepts.**

- Each member dials every other. A connection carries messages **one way**, from the dialer. They arrive
  complete and in order until it breaks.
- The **instance** in `identity.json` distinguishes a member's own disk from a replacement.
- A member is dialed at its recorded address first, and else where it may have **moved**. While one process
  responds for a member, a second one is rejected as a **clone**.
- A new cluster **forms** when every initial member is present with an empty disk. A majority is not enough,
  because a node that lost its disk could then bootstrap a second cluster.
"""
