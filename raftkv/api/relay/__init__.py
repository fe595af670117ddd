"""A follower *relays* a request that only the leader can serve: it proxies the whole HTTP request there.

Writes are normally forwarded as operations (`raft/requests/forwarding.py`). Relaying is for requests that
need the leader itself, such as a membership change, and for all writes while a member may run a release
before 0.2.0.

A request travels over the Raft connection (`peers/tunnel.py`). While a member may run a release before 0.3.0,
the leader may not support that, so it goes to the leader's client URL instead.

    relay.py     what is sent, when it is sent again, and what the client is told
    exchange.py  one request to the leader and its response, over either transport
    leader.py    finds the leader, and sends an exchange over the Raft connection
    session.py   sends it to an older leader, with aiohttp's client
"""
