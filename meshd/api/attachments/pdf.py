"""``POST /pdf`` extracts a PDF's text, for clients that insert the text into the prompt themselves."""

from __future__ import annotations

from typing import Final

from meshd.api.app import Route
from meshd.api.attachments.pdf_service import READ_TIMEOUT_S, PdfService
from meshd.api.http.message import Request, Response, Right, Writer
from meshd.vocabulary import MB

BODY_BYTES: Final = 27 * MB  # This is the size limit of the request body. It fits a 20 MB file in base64.


class PdfRoute:
    """The route ``POST /pdf``, which returns a PDF's text. It shares the extraction service ``pdfs`` with chat requests."""

    def __init__(self, pdfs: PdfService | None = None) -> None:
        self._pdfs = pdfs or PdfService()

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [Route("POST", "/pdf", Right.INFER, self._read, body_bytes=BODY_BYTES)]

    async def _read(self, request: Request, _writer: Writer) -> Response:
        text = await self._pdfs.answer(request.tenant, request.body, READ_TIMEOUT_S)
        return Response(200, text, (("Content-Type", "application/json"),))
