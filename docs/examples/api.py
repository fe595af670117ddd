"""A FastAPI service that registers itself and follows its configuration.

Usage: ADDRESS=127.0.0.1:8000 uvicorn api:app --port 8000
"""

import os
from contextlib import asynccontextmanager

from fastapi import FastAPI, HTTPException, Request

from raftkv.client import Client, ClientError


@asynccontextmanager
async def lifespan(app):
    address = os.environ["ADDRESS"]
    async with (
        Client(timeout_s=5) as client,
        client.mirror("shop/config/", wait=False) as config,
        client.register(f"shop/services/api/{address}", address, wait=False),
    ):
        yield {"client": client, "config": config}


app = FastAPI(lifespan=lifespan)


@app.get("/")
async def greet(request: Request):
    config = request.state.config
    return config.current.text("greeting", "Hello") if config.ready else "Hello"


@app.post("/orders")
async def order(request: Request):
    try:
        return {"order": (await request.state.client.incr("shop/orders")).value}
    except ClientError as error:
        raise HTTPException(503, {"outcome": error.outcome}) from error
