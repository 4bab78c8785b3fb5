"""The API keys of a room's owner and of two guests."""

from meshd.api.http.guards import Access, ApiKey, Guards, Right

OWN, GUEST, OTHER = ({"x-api-key": key} for key in ("room-key", "mesh-ask-1", "mesh-ask-2"))


def guards(invites):
    own = ApiKey.of("room-key", Right.ADMIN, own=True)
    return Guards(Access((own,), more_keys=lambda: [ApiKey.of(key, Right.INFER) for key in invites]))
