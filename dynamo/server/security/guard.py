"""Authentication and authorization: CURVE on both ports, with a ZAP handler (RFC 27).

    peers    domain "peer"     needs a node's key, and may send only under that node's name
    clients  domain "client"   needs a key with a client role, and is limited to its roles

ZeroMQ sends authentication requests over an in-process socket, which the event loop serves between
steps. A busy loop delays new connections, and a stopped loop admits none. This relies on
`ZAP_ENFORCE_DOMAIN`: without it, libzmq 4.3.5 admits every connection if the handler is missing.

The key is checked again for every frame, so revoking a key or removing a node also affects existing
connections.

Rejections are explicit: a client must report the reason, and a rejected node must stop serving
(`handshake_monitor`). ZeroMQ does not reconnect after a rejection, so the node does, because a
joining node's key may not have reached all members yet.
"""

from __future__ import annotations

import logging
from collections import Counter
from collections.abc import Mapping, Sequence

import msgspec
import zmq
from zmq.utils import z85

from dynamo.core.base import messages as m
from dynamo.core.base import reports
from dynamo.core.base.messages import DENIED
from dynamo.core.cluster.access import Access, Rights, key_report
from dynamo.core.cluster.cluster_state import ClusterState
from dynamo.core.cluster.items import AccessKeyRecord
from dynamo.net.key_files import ClientKey, KeyPair
from dynamo.server.monitoring.logs import AUDIT, RateLimitedLog
from dynamo.server.security.handshake_monitor import PEER_RETRY_MS, HandshakeMonitor
from dynamo.server.security.keyring import CLIENT, PEER, port_pair, server_keys

audit = logging.getLogger(AUDIT)

ZAP = "inproc://zeromq.zap.01"
ACCEPTED, REFUSED = b"200", b"400"
NOW = int(zmq.DONTWAIT)
IN = int(zmq.POLLIN)


def require_authentication(socket: zmq.Socket[bytes], pair: KeyPair, domain: str) -> None:
    """Require authentication on a socket. Call this before binding it."""
    socket.setsockopt(zmq.CURVE_SERVER, 1)
    socket.setsockopt(zmq.CURVE_SECRETKEY, pair.secret.encode())
    socket.setsockopt(zmq.ZAP_DOMAIN, domain.encode())
    socket.setsockopt(zmq.ZAP_ENFORCE_DOMAIN, 1)


class Guard:
    """Handles ZAP requests and authorizes the sender of each frame."""

    def __init__(
        self,
        context: zmq.Context[zmq.Socket[bytes]],
        own: KeyPair,
        secrets: Sequence[bytes],
        cluster: ClusterState,
        stats: Counter[str],
        initial_keys: Mapping[str, AccessKeyRecord] | None = None,
    ) -> None:
        """Create the guard before binding any port."""
        self._key_pair = own
        self.use_secrets(secrets)
        self._access = Access(cluster, initial_keys)
        self.handshake_monitor = HandshakeMonitor(cluster)  # rejections of this node's key by peers
        self.client_keys: set[str] = set()  # the public keys with which clients have connected
        self._stats = stats
        self._limited_log = RateLimitedLog(audit.warning)
        self.zap = context.socket(zmq.REP)
        self.zap.linger = 0
        self.zap.bind(ZAP)

    def use_secrets(self, secrets: Sequence[bytes]) -> None:
        """Set the ring's secret for sockets that bind or connect later. A rotation has two."""
        self._port_keys = {port: port_pair(secrets[0], port) for port in (PEER, CLIENT)}
        self.credentials = ClientKey("", self._key_pair, *server_keys(secrets, PEER))

    def protect(self, socket: zmq.Socket[bytes], domain: str) -> None:
        require_authentication(socket, self._port_keys[domain], domain)

    def watch(self, socket: zmq.Socket[bytes], endpoint: str) -> None:
        """Monitor the handshakes of a socket that is about to connect to a peer port."""
        socket.setsockopt(zmq.HANDSHAKE_IVL, PEER_RETRY_MS)
        self.handshake_monitor.watch(socket, endpoint)

    # --- connection authentication ----------------------------------------------------------------

    def handle_zap(self, now_ms: int) -> None:
        """Respond to all pending ZAP requests."""
        while int(self.zap.getsockopt(zmq.EVENTS)) & IN:
            fields = self.zap.recv_multipart(NOW)
            self.zap.send_multipart(self._zap_reply(fields, now_ms), NOW)

    def _zap_reply(self, fields: list[bytes], now_ms: int) -> list[bytes]:
        # The fields of RFC 27, padded so that a short request can be rejected.
        version, request, realm, host, _, mechanism, key, *_ = [*fields, *[b""] * 7]
        if len(fields) != 7 or version != b"1.0" or mechanism != b"CURVE":
            return [b"1.0", request, REFUSED, b"authentication is required", b"", b""]
        domain, address = realm.decode("utf-8", "replace"), host.decode("latin-1")
        public = z85.encode(key).decode()
        if self._is_allowed(domain, public):
            if domain == CLIENT and public not in self.client_keys:
                self.client_keys = {public, *filter(self.holder, self.client_keys)}
            return [b"1.0", request, ACCEPTED, b"", public.encode(), b""]
        self._stats[f"refused_keys_of_{'peers' if domain == PEER else 'clients'}"] += 1
        self._limited_log.log(
            "an unknown key was refused", f"{domain} key", now_ms, address=address, key=public
        )
        return [b"1.0", request, REFUSED, b"this ring does not know your key", b"", b""]

    def _is_allowed(self, domain: str, public: str) -> bool:
        if domain == PEER:
            return self._access.is_node(public)
        holder = self._access.holder(public)
        return domain == CLIENT and holder is not None and holder.is_client

    # --- frame authorization ----------------------------------------------------------------------

    def speaks_for(self, public: str, sender: str, now_ms: int) -> bool:
        """Whether this access key may send frames as the node `sender`."""
        if self._access.speaks_for(public, sender):
            return True
        self._stats["refused_names"] += 1
        holder = self._access.holder(public)
        name = holder.name if holder else ""
        self._limited_log.log(
            "a frame under another node's name was refused", "name", now_ms, name=sender, by=name
        )
        return False

    def holder(self, public: str) -> Rights | None:
        """The holder of a client's access key, or None if the key has been revoked."""
        return self._access.holder(public)

    def intercept(self, holder: Rights | None, message: m.Request, now_ms: int) -> m.Answer | None:
        """The response to an unauthorized request or a RIGHTS query, or None for the node's."""
        role = holder.missing_role(message) if holder is not None else "any"
        if holder is not None and not role:
            if type(message) is m.Status and message.what == reports.RIGHTS:
                report = key_report(holder.name, holder.key)
                return m.StatusIs(message.req, msgspec.json.encode(report))
            if type(message) is m.Change or type(message) is m.Faults:
                self._audit(holder.name, message)
            elif type(message) is m.Backup and message.action != reports.READ:
                # A READ needs the id from a TAKE, so every fetch is recorded.
                what = {"action": message.action[:40], "path": message.path[:300]}
                audit.info("a backup was requested", extra={"data": {"by": holder.name} | what})
            return None
        name = holder.name if holder is not None else "a revoked key"
        self._stats["refused_requests"] += 1
        self._limited_log.log("a request was refused", f"role {role}", now_ms, by=name, lacks=role)
        text = "this client's key was revoked" if holder is None else holder.denial(role)
        return m.Failed(req=message.req, code=DENIED, text=text)

    @staticmethod
    def _audit(name: str, message: m.Change | m.Faults) -> None:
        """Audit a ring change and its requester. The body of SET_SECRET is left out."""
        if isinstance(message, m.Change):
            verb, body = message.verb[:40], message.body[:300].decode("utf-8", "replace")
        else:
            verb, body = "faults", str(message.blocked)[:300]
        data = {"by": name, "verb": verb, "body": "" if verb == reports.SET_SECRET else body}
        if verb not in (reports.PLAN, reports.DRY_RUN):
            audit.info("a ring change was requested", extra={"data": data})


def sender_key(frame: zmq.Frame) -> str:
    """The public key of a frame's sender."""
    try:
        return str(frame.get("User-Id"))
    except zmq.ZMQError:
        return ""
