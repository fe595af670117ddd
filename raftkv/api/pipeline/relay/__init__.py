"""A follower *relays* a request that only the leader can serve: it proxies the whole HTTP request there.

Writes are normally forwarded as operations (`raft/requests/forwarding.py`). Relaying is for requests that
need the leader itself, such as a membership change. A request travels over the Raft connection
(`node/peers/tunnel.py`).

    relay.py    what is sent, when it is sent again, and what the client is told
    leader.py   finds the leader, and sends one request to it
"""
