"""A small Flask shop that handles concurrent requests from one customer, such as a double click.

    DYNAMO_URL=dynamo://127.0.0.1:7001 gunicorn --workers 4 --threads 4 dynamo.examples.shop:app

It shows three ways to write:

    the cart      a list updated with `modify`, so that no added item is lost
    the session   plain puts, where it does not matter which of two clicks wins
    page views    a CRDT counter

dynamo detects Flask requests and tracks reads separately for each. During a node failure or network
partition, all three work as long as a quorum is reachable. A cart may then get siblings, which the
bucket's merge function combines. It collapses equal items added on both sides into one; see
`dynamo.examples.cart` for a cart that counts them.
"""

from __future__ import annotations

from typing import Any

from flask import Flask

import dynamo

COOKIE_S = 30 * 86_400


def make(kv: dynamo.Bucket[Any]) -> Flask:
    """Create the Flask application. All its threads share the client `kv`."""
    app = Flask("shop")
    carts = kv.bucket("carts", merge=dynamo.merge.union)
    sessions = kv.bucket("sessions")
    views = kv.bucket("views")

    @app.get("/<customer>")
    def home(customer: str) -> dict[str, Any]:
        views.counter("home").increment()
        session: dict[str, str] = sessions.get(customer) or {}
        return {"hello": customer, "last": session.get("item")}

    @app.post("/<customer>/cart/<item>")
    def put_in(customer: str, item: str) -> list[str]:
        cart: list[str] = carts.modify(customer, lambda cart: [*cart, item], [])
        return cart

    @app.post("/<customer>/session/<item>")
    def look_at(customer: str, item: str) -> dict[str, str]:
        sessions.put(customer, {"item": item}, ttl=COOKIE_S)
        return {"item": item}

    @app.get("/<customer>/cart")
    def cart(customer: str) -> list[str]:
        items: list[str] = carts.get(customer, [])
        return items

    return app


def main(ring: Any) -> None:
    """Send one customer's requests to two application servers."""
    with ring.client(via="n1") as one, ring.client(via="n4") as other:
        here, there = make(one).test_client(), make(other).test_client()
        print("Ada looks at tea:      ", here.post("/ada/session/tea").get_json())
        print("She adds it:           ", here.post("/ada/cart/tea").get_json())
        print("Jam, on another server:", there.post("/ada/cart/jam").get_json())
        print("Her home page:         ", there.get("/ada").get_json())
        print("Her cart:              ", here.get("/ada/cart").get_json())


def __getattr__(name: str) -> Any:
    """Create `app` for gunicorn on first access, connected to DYNAMO_URL."""
    if name != "app":
        raise AttributeError(name)
    globals()["app"] = app = make(dynamo.connect())
    return app


if __name__ == "__main__":
    with dynamo.local(nodes=5) as ring:
        main(ring)
