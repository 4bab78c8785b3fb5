"""A mock of logind's manager: it hands out inhibitors, and announces sleep."""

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


@contextmanager
def running(address):
    with open_dbus_connection(address, enable_fds=True) as bus:
        bus.send_and_get_reply(message_bus.RequestName("org.freedesktop.login1"))
        logind = Logind(bus)
        thread = threading.Thread(target=logind.serve)
        thread.start()
        try:
            yield logind
        finally:
            logind.over.set()
            thread.join()
