"""``POST /pdf``: the text of a PDF, for a chat. The daemon never looks at the file: `pdf_reader` does, in its own process."""

from __future__ import annotations

from typing import Final

import trio

from meshd.api import pdf_reader
from meshd.api.app import Route
from meshd.api.budget import Budget
from meshd.api.message import Request, Response, Right, Writer
from meshd.errors import CallerError, NotReady
from meshd.system.python import module_command
from meshd.vocabulary import MB

BODY_BYTES: Final = 27 * MB  # a file of 20 MB in base64
READ_S: Final = 60.0
_WAITING: Final = 4


class PdfRoute:
    """Reads one file at a time."""

    def __init__(self) -> None:
        self._waiting, self._turn = Budget(_WAITING, "PDFs"), trio.Lock()

    def routes(self) -> list[Route]:
        """Return the routes for the API's table."""
        return [Route("POST", "/pdf", Right.INFER, self._read, body_bytes=BODY_BYTES)]

    async def _read(self, request: Request, _writer: Writer) -> Response:
        command = module_command(pdf_reader.__name__)
        with self._waiting.share(request.tenant, 1):
            async with self._turn:
                try:
                    with trio.fail_after(READ_S):
                        done = await trio.run_process(
                            command, stdin=request.body, capture_stdout=True, capture_stderr=True, check=False
                        )
                except trio.TooSlowError:
                    raise CallerError(f"the PDF takes more than {READ_S:g} s to read: send fewer pages") from None
                except OSError as error:
                    raise NotReady(f"the PDF reader cannot be started: {error.strerror or error}") from None
        if done.returncode == pdf_reader.REFUSED:
            raise CallerError(done.stdout.decode(errors="replace"))
        if done.returncode:
            said = done.stderr.decode(errors="replace").strip().rpartition("\n")[2]
            raise NotReady(f"the PDF reader has failed: {said[:200] or f'status {done.returncode}'}")
        return Response(200, done.stdout, (("Content-Type", "application/json"),))
