"""Authentication, authorization and auditing, independent of HTTP and Raft.

**The problem.** Every request must be checked, but verifying a secret that a person chose is slow by design:
scrypt takes 40 ms. And a revoked token must stop working immediately, on every node. So a node verifies a
token once and caches the result until the token's record in the replicated state changes.

**Where to start.**

    caller.py          what a token permits, and at what rate: the only place that decides it
    guard.py           resolves a presented token to a caller, and verifies one that it has not seen yet
    token_cache.py     what the guard remembers, and how that follows a change of the tokens
    hasher.py          runs slow hashes in a thread, and throttles guessing
    secret.py          the token format, hashing, and password-derived tokens
    sign_ins.py        users' tokens that expire
    certificates.py    authentication by TLS client certificate
    signing_keys.py    signs sign-ins and certificate attestations with the cluster secret
    issuers.py         authentication by OpenID Connect token, and the providers' keys
    handover.py        when tokens may pass from their creator to another administrator
    bootstrap.py       the first administrator of a new cluster
    audit.py           records administrative actions, denials and key accesses, in the log and in a file
    log_text.py        escapes the values in log lines
    redaction.py       removes secrets from log lines

A **grant** is a role (read, write, admin) with a key prefix, or another role alone. A token permits what any
of its grants permits; everything else is denied. `docs/deploy/tokens-and-roles.md` has the table.

All state here belongs to the event loop. Threads only compute slow hashes, fetch keys and write the
audit file.
"""
