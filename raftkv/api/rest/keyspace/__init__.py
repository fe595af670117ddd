"""The handlers that read and change keys, and the leases and locks that are built on them.

keys.py               reads and writes of one key
large_values.py       streams a large value between the client and the backup store
ranges.py             lists, deletes and exports ranges of keys
transactions.py       `/v1/txn`; `transaction_body.py` decodes its JSON
batch.py              `/v1/batch`; `batch_lines.py` splits and decodes its body
multiplex.py          `/v1/multiplex`, which carries a client's concurrent requests
bodies.py             decodes one operation from JSON, for transactions and batches
watch.py              streams changes
history.py            lists the latest changes, and compacts them
leases.py             leases
locks.py              locks and elections
queues.py             work queues
"""
