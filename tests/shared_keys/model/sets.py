"""The calls on a key that holds a set, which stands for all CRDTs."""

from tests.shared_keys.model.calls import Call
from tests.shared_keys.model.key import Expiry, Version, tick
from tests.shared_keys.model.steps import require


class SetCall(Call):
    def add_element(self, element, ttl=None):
        request = yield from self.write()
        self._update(request, added={(element, tick())}, ttl=ttl)

    def discard(self, element, ttl=None):
        """Remove only the additions that the call has read."""
        read = yield from self.look()
        if removed := {x for version in read.live for x in version.additions if x[0] == element}:
            self._update((yield from self.write()), removed=removed, ttl=ttl)

    def delete(self):
        """After a read, remove only what was read, except under last write wins."""
        if not (is_plain := self.plain_writes or not self.caller.has_read()):
            reader, shared_puts = self.caller.reader, self.caller.shared_puts()
            replaced = self.caller.basis()
        while not (request := (yield from self.write(lambda request: None))).is_stored:
            require(is_plain, "a delete after a read is never refused")
        if is_plain or self.key.last_write_wins:
            replaced = self.key.versions
        self.store(request, version := Version(None), replaced)
        removed = {addition for each in replaced for addition in each.additions}
        if any(removed & current.additions for current in self.key.read().live):
            self.key.write(self._changed(set(), removed, None), self.key.versions)
        if is_plain:
            self.count_plain_write(version)
        else:
            self.count_put_after_read(version, reader, shared_puts)
        return self.key.read().values

    def _changed(self, added, removed, ttl):
        (current,) = self.key.read().live or [Version(set())]
        renewed = {element for element, _ in added}
        additions = {x for x in current.additions - removed if x[0] not in renewed} | added
        expiry = Expiry(self.key.now + ttl) if ttl else current.expiry
        return Version({element for element, _ in additions}, expiry, additions=additions)

    def _update(self, request, added=frozenset(), removed=frozenset(), ttl=None):
        """After an update, the earlier reads of its scope no longer count."""
        self.store(request, self._changed(added, removed, ttl), self.key.versions)
        self.caller.scope.forget()
