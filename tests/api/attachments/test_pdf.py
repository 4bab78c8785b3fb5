"""``POST /pdf``: a PDF's text, or why it has none."""

import base64
import json
from contextlib import suppress

import pytest
import trio
import trio.testing
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.api.attachments import pdf as route
from meshd.api.attachments import pdf_service
from meshd.api.attachments.pdf_reader import read_untrusted
from meshd.errors import Busy, CallerError
from tests.api.attachments.pdfs import box, drawn, form, pdf, stamp
from tests.api.rig import Rig, client

THREE = pdf("one\ntwo", "", "\xaene")  # \xae is the sign "fi"


def body(data, **more):
    return json.dumps({"data": base64.b64encode(data).decode(), **more}).encode()


def test_pages_are_read_until_there_is_enough_text():
    assert read_untrusted(body(THREE)) == {"pages": ["one\ntwo", "", "fine"], "total_pages": 3}
    assert read_untrusted(body(THREE, max_chars=5)) == {"pages": ["one\ntwo"], "total_pages": 3}


def test_what_was_filled_into_a_form_is_read():
    filled = form("Lease", Tenant="Zoë", Phone="", Pets="/Yes", Garage="/Off")
    assert read_untrusted(body(filled))["pages"] == ["Lease\nTenant: Zoë\nPets: Yes"]


def text_of(data):
    (page,) = read_untrusted(body(data))["pages"]
    return page


@pytest.mark.parametrize(
    ("from_left", "read"),
    [
        (f".12 {'מרציף'[::-1]} 9 {'המעבורת יוצאת בשעה'[::-1]}", "המעבורת יוצאת בשעה 9 מרציף 12."),
        (f"({'כולל מס'[::-1]}) Ferry Lines 4.50 {'באתר'[::-1]}", "באתר Ferry Lines 4.50 (כולל מס)"),
        (f"Say {'שלום עולם'[::-1]} to all", "Say שלום עולם to all"),
        ("%50 \ufee1\ufefc\ufeb3", "سلام 50%"),  # the shapes of letters, and one sign for two of them
        (("م", "لا", "س"), "سلام"),
    ],
    ids=["hebrew", "mixed", "quoted", "shapes", "ligature"],
)
def test_scripts_from_the_right_are_read_in_their_order(from_left, read):
    assert text_of(drawn((50, 700, from_left))) == read


def test_what_was_typed_onto_a_form_stands_beside_its_label():
    printed = [(50, 700, "Name:"), (300, 700, "Amount:"), (50, 670, "Town:"), (50, 600, "Thanks")]
    typed = [
        box("FreeText", 350, 700, Contents="120"),
        box("FreeText", 78, 701, Contents="Zoë\rLund"),
        box("Widget", 100, 670, T="f1", V="Oslo"),
        box("Widget", 50, 635, T="Phone", V="555"),
        stamp(200, 600, "PAID"),
    ]
    lines = [" ".join(line.split()) for line in text_of(drawn(*printed, boxes=typed)).splitlines()]
    assert lines == ["Name: Zoë Lund Amount: 120", "Town: Oslo", "Phone: 555", "Thanks PAID"]


@pytest.mark.parametrize("order", [lambda cell: -cell[1], lambda cell: cell[0]], ids=["rows", "columns"])
def test_a_table_keeps_its_columns(order):
    head = [(50, 700, "Item"), (110, 700, "Debit"), (170, 700, "Credit")]
    rows = [(50, 680, "Rope"), (122, 680, "120"), (50, 660, "Refund"), (194, 660, "45")]
    titles, rope, refund = text_of(drawn(*sorted(head + rows, key=order))).splitlines()
    assert [line.split() for line in (titles, rope, refund)] == [
        ["Item", "Debit", "Credit"],
        ["Rope", "120"],
        ["Refund", "45"],
    ]
    assert titles.index("Debit") <= rope.index("120") < titles.index("Credit") <= refund.index("45")


def test_columns_of_prose_are_read_one_after_the_other():
    lines = [(x, y, f"the words of a line at {x} and {y}") for x in (50, 300) for y in (700, 686)]
    assert text_of(drawn(*lines)).splitlines() == [text for *_, text in lines]


def test_a_file_that_only_forbids_changes_is_read():
    assert read_untrusted(body(pdf("text", password="")))["pages"] == ["text"]


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        (body(pdf("", "")), "has no text, as with a scan"),
        (body(drawn((50, 700, "secret words"), mapped=False)), "have no character mapping"),
        (body(pdf("text", password="secret")), "needs a password"),
        (body(THREE[:200]), "cut off or damaged"),
        (body(b"<html>"), "is not a PDF"),
        (body(THREE, max_chars=0), "max_chars"),
        (THREE, "the PDF in base64"),
    ],
    ids=["scan", "unmapped", "password", "cut", "html", "limit", "bare"],
)
def test_a_refusal_names_the_cause(asked, why):
    with pytest.raises(CallerError, match=why):
        read_untrusted(asked)


@settings(max_examples=50, deadline=None)
@given(st.integers(0, len(THREE)), st.integers(0, 30), st.binary(max_size=8))
def test_a_damaged_file_is_read_or_refused(start, length, noise):
    with suppress(CallerError):
        assert any(read_untrusted(body(THREE[:start] + noise + THREE[start + length :]))["pages"])


def test_the_route_answers_from_a_process_that_may_not_take_too_long(monkeypatch):
    with client(Rig(routes=route.PdfRoute().routes())) as http:
        assert http.post("/pdf", content=body(THREE), timeout=60).json()["total_pages"] == 3
        monkeypatch.setattr(route, "READ_TIMEOUT_S", 0.001)
        late = http.post("/pdf", content=body(THREE))
    assert (late.status_code, "send fewer pages" in late.text) == (400, True)


def test_the_owners_file_waits_for_one_of_a_guests_flood(monkeypatch):
    read = []

    async def slowly(asked, _limit_s):
        read.append(asked)
        await trio.sleep(60)
        return 0, b"{}"

    async def as_guest(pdfs):
        with suppress(Busy):
            await pdfs.answer("guest", b"flood", 60)

    async def main():
        pdfs = pdf_service.PdfService()
        async with trio.open_nursery() as nursery:
            for _ in range(20):
                nursery.start_soon(as_guest, pdfs)
            await trio.sleep(1)
            await pdfs.answer("", b"letter", 60)

    monkeypatch.setattr(pdf_service, "_run_reader", slowly)
    trio.run(main, clock=trio.testing.MockClock(autojump_threshold=0))
    assert read[:3] == [b"flood", b"letter", b"flood"]
