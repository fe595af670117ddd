"""The store's recent changes, in order, for watches, reads at a past revision and `/v1/history`.

The history is part of the replicated state. Every node keeps the same changes, so a watch can continue on any
of them.

    history.py    holds the changes, and decides which of them are compacted
    bounds.py     which revisions can be read, and how they jump after a restore
    changes.py    the changes of the entry or the transaction that is being applied
    summaries.py  the keys of compacted changes, so that watches of other keys can continue
    past.py       reads a range at a past revision
    format_6.py   the history in a snapshot; `format_5.py` is its older layout
"""
