"""A travelling laptop while addresses change at home, behind a real miniupnpd. The benchmark `month_at_home` has the times."""

import shutil

import pytest

from benchmarks.network.month_at_home import NAME, a_trip, get
from meshd.cli.chaos.netlab import lacking
from tests.rooms import until

pytestmark = [
    pytest.mark.daemon,
    pytest.mark.netns,
    pytest.mark.skipif(bool(lacking()), reason=lacking() or "has all it needs"),
    pytest.mark.skipif(not shutil.which("miniupnpd"), reason="needs miniupnpd"),
]


def test_a_laptop_is_told_of_a_new_public_address_and_with_a_name_needs_no_command():
    with a_trip() as trip:
        trip.new_public_address()
        trip.await_diagnosis("the public address has changed")
        for command in ("meshd status", "meshd doctor"):
            shown = " ".join(trip.laptop.run(command).stdout.split())
            assert "meshd join ADDRESS" in shown
            assert "switch" not in shown
        assert "in the room with desk" in trip.laptop.printed(f"meshd join {trip.home.address}")
        assert "last reached from outside" in trip.laptop.printed("meshd remote status")

        trip.use_dns_name()
        trip.new_public_address()
        trip.new_lease()
        until(lambda: "former address" in get(trip.desk, "/admin/remote")["problem"], "the desk notices its new lease")
        trip.await_response()
        remote = get(trip.desk, "/admin/remote")
        assert (remote["address"], remote["by"]) == (f"{NAME}:8091", "upnp")
        assert "former address" in remote["problem"], "the laptop has not waited for the former lease to expire"
