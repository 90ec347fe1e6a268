"""One small application for gunicorn, Celery and uvicorn, whose client is created at import.

A job adds an item to a shared cart by reading and writing it, and increments a counter. It appends
its outcome to the file OUTCOMES, so that every host reports in the same way.
"""

import asyncio
import os
import time

import dynamo

THINK_S = 0.02  # between a job's read and its write, so that other jobs run meanwhile

kv = dynamo.connect(timeout=10, merge=dynamo.merge.union, write_back=False)
async_kv = dynamo.connect_async(timeout=10, merge=dynamo.merge.union, write_back=False)


def record(item, outcome):
    with open(os.environ["OUTCOMES"], "a") as file:
        file.write(f"{item} {outcome}\n")


def add(item):
    try:
        cart = kv.get("cart", [])
        time.sleep(THINK_S)
        kv["cart"] = [*cart, item]
        kv.counter("added").increment()
    except Exception as error:
        record(item, repr(error))
    else:
        record(item, "ok")


async def add_async(item):
    try:
        cart = await async_kv.get("cart", [])
        await asyncio.sleep(THINK_S)
        await async_kv.put("cart", [*cart, item])
        await async_kv.counter("added").increment()
    except Exception as error:
        record(item, repr(error))
    else:
        record(item, "ok")


def wsgi(environ, respond):
    add(int(environ["QUERY_STRING"]))
    respond("200 OK", [])
    return []


async def asgi(scope, receive, send):
    await add_async(int(scope["query_string"]))
    await send({"type": "http.response.start", "status": 200})
    await send({"type": "http.response.body"})


if "QUEUE" in os.environ:
    from tests.support.applications.task_queue import task_queue

    celery = task_queue(os.environ["QUEUE"])
    celery.task(add, name="add")
