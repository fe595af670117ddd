"""Run this on several hosts, and one of them is active at a time."""

import logging
import signal
import sys
import time

from raftkv.client import ClientError, SyncClient

signal.signal(signal.SIGTERM, lambda *_: sys.exit())

with SyncClient() as client:
    while True:
        try:
            with client.election("shop/scheduler") as leadership:
                while leadership.held:
                    client.incr("shop/ticks", lock=leadership)  # do the scheduled work here
                    time.sleep(1)
        except ClientError as error:
            logging.warning("campaigning again after %s", error)
            time.sleep(1)
