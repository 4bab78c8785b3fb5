"""``POST /pdf``: a PDF's text, or why it has none."""

import base64
import json
from contextlib import suppress

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from meshd.api import pdf as route
from meshd.api.pdf_reader import read_untrusted
from meshd.errors import CallerError
from tests.api.pdfs import form, pdf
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


def test_a_file_that_only_forbids_changes_is_read():
    assert read_untrusted(body(pdf("text", password="")))["pages"] == ["text"]


@pytest.mark.parametrize(
    ("asked", "why"),
    [
        (body(pdf("", "")), "has no text, as with a scan"),
        (body(pdf("text", password="secret")), "needs a password"),
        (body(THREE[:200]), "cut off or damaged"),
        (body(b"<html>"), "is no PDF"),
        (body(THREE, max_chars=0), "max_chars"),
        (THREE, "the PDF in base64"),
    ],
    ids=["scan", "password", "cut", "html", "limit", "bare"],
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
        monkeypatch.setattr(route, "READ_S", 0.001)
        late = http.post("/pdf", content=body(THREE))
    assert (late.status_code, "send fewer pages" in late.text) == (400, True)
