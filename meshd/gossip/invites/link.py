"""Formats and parses invite links, and builds the shell command that installs meshd and joins.

The secret is in the URL fragment, which browsers and HTTP clients do not send. An invite for remote use ends with
``@OUTSIDE`` (the public address), followed by ``@HOME`` if the LAN mesh port is not the default. Older releases ignore
this suffix.
"""

from __future__ import annotations

import base64
import hashlib
import re
from dataclasses import dataclass, field, replace
from typing import Final

from meshd.errors import UsageError
from meshd.vocabulary import HTTP_PORT, MESH_PORT, Endpoint

SECRET_BYTES: Final = 18
_TOKEN_CHARS: Final = 40  # The token is the base32 encoding of the secret, a 4-byte key id and a 3-byte checksum.
# This matches the optional ``@ADDRESS`` suffixes of an invite for remote use.
_MESH: Final = r"((?:@[\w.:\[\]-]{1,300}){0,2})"
# This matches a full invite link, capturing its host, token and address suffixes.
_LINK: Final = re.compile(r"([\w.:\[\]-]{1,300})/join/?(?:\\?#|%23)(\w*)" + _MESH, re.ASCII | re.IGNORECASE)
# This matches the short form of an invite, which is meant to be typed by hand.
_SHORT: Final = re.compile(r"(?:http://)?([\w.:\[\]-]{1,300})/((?:[a-z0-9]-?){1,40})" + _MESH, re.ASCII | re.IGNORECASE)
# A short invite's code has this many base32 characters (90 bits). Two checksum characters are appended to catch typos.
_CODE_CHARS: Final = 18

# A loader is a Python one-liner that downloads the wheel (bypassing any proxy), checks its hash and runs the installer
# inside it. It avoids every character that sh, zsh, fish, cmd or PowerShell expands within double quotes.
_RUN_INSTALLER: Final = (
    "hashlib.sha256(w).hexdigest()==u[-64:] or sys.exit('meshd: wrong hash; get a new invite')",
    "exec(zipfile.ZipFile(io.BytesIO(w)).read('meshd/install/bootstrap.py'))",
)
# This one-liner downloads the wheel from the URL in its first argument, and runs the installer.
_LOADER: Final = ";".join(
    (
        "import sys,io,hashlib,zipfile,urllib.request as r",
        "u=sys.argv[1]",
        "sys.excepthook=lambda t,e,b:sys.exit(f'meshd: {e}; is the inviting node up, on this network?')",
        "w=r.build_opener(r.ProxyHandler({})).open(u,None,20).read(1<<25)",
        *_RUN_INSTALLER,
    )
)
# This variant of the install one-liner connects to all of the inviting node's addresses in parallel, and downloads from
# the first that presents the pinned TLS certificate (`bootstrap.pinned_context`).
_PINNED_LOADER: Final = ";".join(
    (
        "import sys,io,ssl,socket,hashlib,zipfile,http.client as h,concurrent.futures as f",
        "u,_,p=sys.argv[1:4]",
        "_,_,a,n=u[:-72].split('/')",
        "sys.excepthook=lambda t,e,b:sys.exit(f'meshd: {e}; copy the whole line again')",
        "x=ssl._create_unverified_context()",
        "g=lambda c:x.wrap_socket(socket.create_connection((c.host,c.port),10),server_hostname=p[:16]+'.invite')",
        "t={f.ThreadPoolExecutor().submit(g,h.HTTPConnection(d)):d for d in a.split(',')}",
        "v=lambda k:not k.exception() and hashlib.sha256(k.result().getpeercert(True)).hexdigest()[:32]==p",
        "k=next(filter(v,f.as_completed(t)),0)",
        "k or sys.exit(f'meshd: nothing answers for this invite at {a}; has it ended, and is the inviting node up?')",
        "sys.argv[1]=u.replace(a,t[k])",
        "c=h.HTTPConnection(t[k])",
        "c.sock=k.result()",
        "c.request('GET','/'+n)",
        "w=c.getresponse().read(1<<25)",
        "c.close()",
        *_RUN_INSTALLER,
    )
)


@dataclass(frozen=True, slots=True)
class JoinLink:
    """An invite link, with the secret that lets a new device join.

    ``http`` is the inviting node's address. ``key_id`` is the mesh key's public id, by which a member recognises its
    own room. If ``mesh`` addresses are given (the public one first), the invite is redeemed there instead of at
    ``http``.
    """

    http: Endpoint
    secret: bytes = field(repr=False)
    key_id: bytes
    mesh: tuple[Endpoint, ...] = ()

    @property
    def address(self) -> Endpoint:
        """The address at which a joining device contacts the inviting node."""
        return self.mesh[0] if self.mesh else self.http

    @property
    def token(self) -> str:
        body = self.secret + self.key_id
        return _base32(body + hashlib.sha256(body).digest()[:3])

    def __str__(self) -> str:
        return f"http://{self.http}/join#{self.token}{_ending(self.http, self.mesh)}"

    @classmethod
    def parse(cls, text: str) -> JoinLink:
        """Find the link in pasted text. Raises UsageError, which does not show the secret."""
        found = _LINK.search(text)
        if found is None and (short := _SHORT.fullmatch(text.strip())) and short[2].lower() != "join":
            typed = ShortLink.parse(short[1], short[2])
            return cls(typed.http, typed.secret, b"", _mesh_addresses(typed.http, short[3]))
        if found is None:
            raise UsageError(_not_a_link(text))
        http, token = _address(found[1], 80), found[2].lower()
        if len(token) != _TOKEN_CHARS:
            raise UsageError(f"the link has {len(token)} characters after # instead of {_TOKEN_CHARS}; copy it again")
        raw = base64.b32decode(token, casefold=True) if re.fullmatch("[a-z2-7]+", token) else b""
        link = cls(http, raw[:SECRET_BYTES], raw[SECRET_BYTES:-3])
        if link.token != token:
            raise UsageError("the link has a typo after #; copy it again")
        return replace(link, mesh=_mesh_addresses(http, found[3]))


@dataclass(frozen=True, slots=True)
class ShortLink:
    """A short invite for typing by hand: ``10.0.0.11/abcd-efgh-ijkl-mnop-qrst``. The secret is derived from ``code``."""

    http: Endpoint
    code: str = field(repr=False)
    mesh: tuple[Endpoint, ...] = ()

    @classmethod
    def of(cls, http: Endpoint, random: bytes, mesh: tuple[Endpoint, ...] = ()) -> ShortLink:
        return cls(http, _base32(random)[:_CODE_CHARS], mesh)

    @classmethod
    def parse(cls, address: str, groups: str) -> ShortLink:
        """Parse a typed invite and verify its checksum. Raises UsageError.

        The digits 0, 1, 8 and 9 are not in base32, and are read as the letters that they resemble.
        """
        typed = groups.lower().translate(str.maketrans("0189", "olbg", "-"))
        link = cls(_address(address, HTTP_PORT), typed[:_CODE_CHARS])
        if typed != link._checked:
            raise UsageError("the code after / has a typo; it is five groups of four characters")
        return link

    @property
    def secret(self) -> bytes:
        return hashlib.sha256(f"meshd short link {self.code}".encode()).digest()[:SECRET_BYTES]

    @property
    def _checked(self) -> str:
        return self.code + _base32(hashlib.sha256(self.code.encode()).digest())[:2]

    def __str__(self) -> str:
        groups = "-".join(re.findall("....", self._checked))
        return f"{str(self.http).removesuffix(f':{HTTP_PORT}')}/{groups}{_ending(self.http, self.mesh)}"


def _ending(http: Endpoint, mesh: tuple[Endpoint, ...]) -> str:
    is_usual = mesh[1:] == (Endpoint(http.host, MESH_PORT),)
    return "".join(f"@{address}" for address in (mesh[:1] if is_usual else mesh))


def _mesh_addresses(http: Endpoint, ending: str) -> tuple[Endpoint, ...]:
    given = [_address(text, MESH_PORT) for text in ending.rstrip(".").split("@")[1:]]
    return (*given, Endpoint(http.host, MESH_PORT))[:2] if given else ()


def _base32(data: bytes) -> str:
    return base64.b32encode(data).decode().lower()


def _address(text: str, port: int) -> Endpoint:
    try:
        return Endpoint.parse(text, port)
    except ValueError as error:
        raise UsageError(f"the link's address is damaged ({error}); copy the whole link again") from None


def is_bare_address(text: str) -> bool:
    """Return whether pasted text is a HOST[:PORT]. Text that may be a secret is excluded, so it never reaches DNS."""
    may_be_secret = "mesh-key" in text.lower() or re.fullmatch(r"[\w-]{20,}", text.strip())
    return not may_be_secret and re.fullmatch(r"[\w.:\[\]-]+", text.strip(), re.ASCII) is not None


def _not_a_link(text: str) -> str:
    if "#key=" in text:
        return "this link only lets a browser ask; for a device, run `meshd invite` without --ask-only"
    if "mesh-key-v1:" in text.lower():
        return "this is a mesh key, not an invite; add it with `meshd key add`"
    return (
        "an invite looks like http://HOST:8090/join#SECRET, and `meshd invite` in the room prints one;"
        " with the mesh key, use meshd start --join HOST:8091"
    )


def install_line(wheel_url: str, sha256: str, engine: str | None, link: str, offer: str = "", *, pin: str = "") -> str:
    """Return the shell command that installs meshd on a new device and joins the room.

    The installation is skipped if meshd is already present. ``offer`` hashes the llama.cpp manifest (see
    `install.offer`). If a TLS certificate hash is given in ``pin``, the host part of the URL is a comma-separated list
    of mesh addresses.
    """
    options = (f"--engine {engine} " if engine else "") + (f"--llama {offer} " if offer else "")
    loader, pinning = (_PINNED_LOADER, f"--pin {pin} ") if pin else (_LOADER, "")
    return f'python3 -c "{loader}" "{wheel_url}#sha256={sha256}" {pinning}{options}--join "{link}"'


def ask_link(url: str, key: str) -> str:
    """Return a link to the dashboard that includes an inference-only API key."""
    return f"{url}/#key={key}"


def ask_line(url: str, key: str) -> str:
    """Return the shell command that starts a chat using an inference-only API key."""
    return f'MESHD_API_KEY={key} meshd chat --url "{url}"'
