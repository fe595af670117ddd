"""Opens the client of counting.py after gunicorn has forked. No call here may wait for the cluster."""

from contextlib import ExitStack

stack = ExitStack()


def post_worker_init(worker):
    from counting import client, config

    stack.enter_context(client)
    stack.enter_context(config)


def worker_exit(server, worker):
    stack.close()
