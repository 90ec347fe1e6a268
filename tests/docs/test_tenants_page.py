"""Erases one customer of a Django shop with the commands of `tenants.md`."""

from __future__ import annotations

import json
import secrets
import subprocess
from contextlib import closing
from pathlib import Path

import pytest

import dynamo
from tests.support.docs.pages import DOCS, commands, shell_environment
from tests.support.docs.procedures import Terminal, section
from tests.support.plugins.engines import ENGINES

pytestmark = [pytest.mark.net, pytest.mark.thorough, pytest.mark.timeout(300)]

PAGE = DOCS / "operating/tenants.md"
ERASED, KEPT = "acme/42/", ("acme/4/", "acme/420/", "bolt/42/")
# Every request of a user who is logged in writes the user's data again.
VIEWS = """
import dynamo
from django.contrib import auth
from django.http import HttpResponse

kv = dynamo.connect(timeout=10)

def log_in(request, tenant, number):
    user, _ = auth.get_user_model().objects.get_or_create(pk=number, username=f"user{number}")
    auth.login(request, user)
    request.session.update({"tenant": tenant, "secret": request.GET["secret"]})
    return visit(request)

def visit(request):
    if not request.user.is_authenticated:
        return HttpResponse(status=403)
    prefix, secret = f"{request.session['tenant']}/{request.user.pk}/", request.session["secret"]
    kv.bucket("profiles")[f"{prefix}profile"] = {"email": secret}
    kv.bucket("carts").set(f"{prefix}cart").add(secret)
    kv.bucket("orders").group(prefix)[2] = {"address": secret}
    return HttpResponse()

urlpatterns += [path("<tenant>/<int:number>/", log_in), path("", visit)]
"""
# Prints the status of a request from each browser, after a login if it has no cookie yet.
BROWSERS = """
import json, pathlib
from django.test import Client

file = pathlib.Path("browsers.json")
browsers = json.loads(file.read_text())
for browser in browsers:
    client = Client(HTTP_HOST="localhost")
    if "cookie" in browser:
        client.cookies["sessionid"] = browser["cookie"]
    else:
        client.get(f"/{browser['prefix']}", {"secret": browser["secret"]})
        browser["cookie"] = client.cookies["sessionid"].value
    browser["status"] = client.get("/").status_code
file.write_text(json.dumps(browsers))
"""


def follow(terminal: Terminal, heading: str) -> str:
    return "".join(terminal.run(block.text) for block in commands(section(PAGE, heading)))


def visit(terminal: Terminal) -> list[int]:
    terminal.run("python manage.py shell -v 0 < browsers.py")
    return [x["status"] for x in json.loads((terminal.folder / "browsers.json").read_text())]


def nodes_with(ring: Path, text: str) -> set[str]:
    """Search every file. Another process does so, because the nodes' files come and go."""
    found = subprocess.run(["grep", "-rlsF", text, "."], cwd=ring, capture_output=True, text=True)
    return {Path(file).parts[0] for file in found.stdout.splitlines()}


@pytest.mark.parametrize("engine", ENGINES)
def test_one_customer_is_exported_and_erased(tmp_path: Path, engine: str) -> None:
    # Random, so that compression cannot hide them.
    emails = {prefix: secrets.token_hex(12) for prefix in (ERASED, *KEPT)}
    browsers = [{"prefix": x, "secret": emails[x]} for x in (ERASED, ERASED, *KEPT)]
    (project := tmp_path / "project").mkdir()
    (project / "browsers.json").write_text(json.dumps(browsers))
    (project / "browsers.py").write_text(BROWSERS)
    path, environment = tmp_path / "ring", shell_environment(tmp_path / "bin", None)
    with (
        dynamo.local(nodes=3, path=path, engine=engine, auth=True) as ring,
        closing(Terminal(project, ["bash"], environment | {"DYNAMO_URL": ring.url})) as terminal,
    ):
        follow(terminal, "An example")
        with (project / "shop/urls.py").open("a") as urls:
            urls.write(VIEWS)
        terminal.run("python manage.py migrate -v 0")
        assert visit(terminal) == [200] * 5
        ring.wait_converged(60)
        assert nodes_with(path, emails[ERASED]) == {"n1", "n2", "n3"}

        assert "orders  int:2 in group acme/42/" in follow(terminal, "Find a customer's data")
        follow(terminal, "Export a customer's data")
        lines = [*map(json.loads, (project / "customer.jsonl").read_text().splitlines())]
        assert json.loads(section(PAGE, "Export a customer's data").split("```")[3][4:]) in lines
        assert sorted((x["bucket"], x.get("group", x["key"])) for x in lines) == [
            ("carts", "acme/42/cart"),
            *[("orders", ERASED)] * 2,
            ("profiles", "acme/42/profile"),
        ]

        printed = follow(terminal, "Erase a customer")
        assert "2 sessions revoked" in printed
        assert "Deleted 4 keys" in printed
        assert visit(terminal) == [403, 403, 200, 200, 200]
        assert nodes_with(path, emails[ERASED]) == set()
        with ring.client(timeout=10) as kv:
            assert list(kv.scan(ERASED, all_buckets=True)) == []
            for prefix in KEPT:
                assert kv.bucket("profiles")[f"{prefix}profile"] == {"email": emails[prefix]}
                assert nodes_with(path, emails[prefix]) == {"n1", "n2", "n3"}
