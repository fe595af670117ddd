"""A Flask application. gunicorn.conf.py starts its mirror in each worker."""

from flask import Flask

from raftkv.client import ClientError, SyncClient

app = Flask(__name__)
client = SyncClient(timeout_s=5)
config = client.mirror("shop/config/", wait=False)


@app.get("/")
def greet():
    return {"greeting": config.current.text("greeting", "Hello") if config.ready else "Hello"}


@app.post("/orders")
def order():
    try:
        return {"order": client.incr("shop/orders").value}
    except ClientError as error:
        return {"outcome": error.outcome}, 503
