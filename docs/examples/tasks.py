"""A Celery task that runs on one worker at a time for each customer."""

from celery import Celery

from raftkv.client import ClientError, SyncClient

app = Celery("tasks")  # reads CELERY_BROKER_URL
client = SyncClient()


@app.task(autoretry_for=(ClientError,), max_retries=None, default_retry_delay=2)
def bill(customer, month):
    with client.lock(f"shop/billing/{customer}", wait_s=5) as lock:
        client.put(f"shop/invoices/{customer}/{month}", "issued", lock=lock)
