"""Takes each write from its admission to its outcome: applied, not applied, or unknown.

dispatch.py     proposes or forwards a write, and accepts those that followers forward
admission.py    the limits on writes in flight
idempotency.py  the idempotency keys of writes in flight, and the limits on stored outcomes
long_lived.py   the memory and the expiry of outcomes that are kept for hours or days
offloaded.py    proposes a write again with the values that it needs from the backup store
"""
