"""A mock of logind's manager: it hands out inhibitors, and announces sleep. And one of GNOME's session manager."""

import os
import select
import threading
from contextlib import contextmanager, suppress

from jeepney import DBusAddress, HeaderFields, MessageType, message_bus, new_method_return, new_signal
from jeepney.io.blocking import open_dbus_connection

MANAGER = DBusAddress("/org/freedesktop/login1", interface="org.freedesktop.login1.Manager")


class Logind:
    def __init__(self, bus):
        self._bus, self._locks, self.over = bus, [], threading.Event()

    def held(self):
        """(what, mode) of the inhibitors whose descriptors are still open."""
        return [kind for kind, end in self._locks if not select.select([end], [], [], 0)[0]]

    def prepare_for_sleep(self, sleeping):
        self._bus.send(new_signal(MANAGER, "PrepareForSleep", "b", (sleeping,)))

    def serve(self):
        while not self.over.is_set():
            with suppress(TimeoutError):
                call = self._bus.receive(timeout=0.05)
                if call.header.message_type is MessageType.method_call:
                    assert call.header.fields[HeaderFields.member] == "Inhibit"
                    what, _who, _why, mode = call.body
                    ours, theirs = os.pipe()
                    self._locks.append(((what, mode), ours))
                    self._bus.send(new_method_return(call, "h", (theirs,)))
                    os.close(theirs)
        for _, end in self._locks:
            os.close(end)


class Gnome:
    def __init__(self, bus):
        self._bus = bus
        self._inhibitors = {}
        self.over = threading.Event()

    def held(self):
        """The flags of the inhibitors whose owners are still connected."""
        return list(self._inhibitors.values())

    def serve(self):
        while not self.over.is_set():
            with suppress(TimeoutError):
                message = self._bus.receive(timeout=0.05)
                fields = message.header.fields
                if fields.get(HeaderFields.member) == "NameOwnerChanged":
                    self._inhibitors.pop(message.body[1], None)
                elif message.header.message_type is MessageType.method_call:
                    assert (fields[HeaderFields.member], fields[HeaderFields.signature]) == ("Inhibit", "susu")
                    self._inhibitors[fields[HeaderFields.sender]] = message.body[3]
                    self._bus.send(new_method_return(message, "u", (1,)))


@contextmanager
def running(address, mock=Logind, name="org.freedesktop.login1"):
    with open_dbus_connection(address, enable_fds=True) as bus:
        bus.send_and_get_reply(message_bus.AddMatch("member=NameOwnerChanged"))
        bus.send_and_get_reply(message_bus.RequestName(name))
        manager = mock(bus)
        thread = threading.Thread(target=manager.serve)
        thread.start()
        try:
            yield manager
        finally:
            manager.over.set()
            thread.join()
