"""Tokens: who asks, and what they may do. Knows nothing of HTTP or Raft.

**The problem.** Every request must be checked, but checking a secret that people chose is slow on purpose:
scrypt takes 40 ms. And a revoked token must stop working at once, on every node. So a node checks a token
once and remembers the result. It forgets it as soon as the token's record in the replicated data changes.

**Where to start.**

    caller.py          what a token permits: the only place that decides it
    key_ranges.py      the keys that etcd's permissions cover
    guard.py           from a presented token to a caller
    secret.py          tokens as text, their hashes, and the tokens of passwords
    issuers.py         clients that an identity provider vouches for
    certificates.py    clients that are known by their TLS certificate
    bootstrap.py       the first administrator of a new cluster
    audit.py           records administrators' actions, refused requests, and who used which keys
    audit_file.py      writes these records
    redaction.py       removes secrets from log lines

A **grant** is a role (read, write, admin) and a prefix of keys, or another role alone. A token permits what
any of its grants permits; everything else is refused. `docs/security.md` has the table.
"""
