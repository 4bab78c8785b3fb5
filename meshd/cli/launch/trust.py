"""Makes an agent trust the room's certificate authority (CA), in addition to the CAs that it already trusts."""

from __future__ import annotations

import hashlib
import ssl
from collections.abc import Mapping
from pathlib import Path
from typing import Final

from meshd.cli.launch.agents import Agent
from meshd.errors import LocalError
from meshd.system.state_folder import naming_the_folder, write_whole

# This subfolder of the state folder holds the CA bundles that are generated for coding agents.
_FOLDER: Final = "trusted"
# This variable adds to the system's CAs, whereas other agents' variables may replace them.
_EXTRA_CA_VARIABLE: Final = "NODE_EXTRA_CA_CERTS"


def trusting(agent: Agent, authority: str, state: Path, inherited: Mapping[str, str]) -> dict[str, str]:
    """Write a bundle of the room's CA and the agent's usual CAs, and return the variable that points to it.

    The bundle is kept in the state folder, so that the script from `--print` can refer to it. Raises LocalError.
    """
    name = agent.trust_variable
    usual = None if name == _EXTRA_CA_VARIABLE else ssl.get_default_verify_paths().cafile
    try:
        if former := inherited.get(name) or usual:
            trusted = Path(former).read_bytes()
        else:
            trusted = b"" if name == _EXTRA_CA_VARIABLE else _system_certificates()
    except OSError as error:
        raise LocalError(f"{name}: {error.filename} cannot be read: {error.strerror}") from None
    if (added := _as_taken_by(agent, authority.encode())) not in trusted:
        trusted += b"\n" + added
    file = state.absolute() / _FOLDER / f"{hashlib.sha256(trusted).hexdigest()[:16]}.pem"
    with naming_the_folder(state):
        state.mkdir(mode=0o700, parents=True, exist_ok=True)
        file.parent.mkdir(exist_ok=True)
        write_whole(file, trusted)
    return {name: str(file)}


def _as_taken_by(agent: Agent, authority: bytes) -> bytes:
    from meshd.links.identity.https_authority import limited_by_names_only

    try:
        return authority if agent.takes_address_limits else limited_by_names_only(authority)
    except ValueError as error:
        raise LocalError(f"the node's CA certificate cannot be read: {error}") from None


def _system_certificates() -> bytes:
    """Return the public root CAs in PEM format, for systems such as Windows that have no CA bundle file."""
    import httpx

    found = httpx.create_ssl_context(trust_env=False).get_ca_certs(binary_form=True)
    return "".join(map(ssl.DER_cert_to_PEM_cert, found)).encode()
