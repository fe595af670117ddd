"""What a node reports about its clients and its data.

samples.py       the metrics that are computed at scrape time; `causes.py`: who causes the load
alarms.py        conditions that need an operator; `health.py`: the health of the whole cluster
request_log.py   the log of requests
spans.py         their spans; `trace.py`: the trace context in their headers
"""
