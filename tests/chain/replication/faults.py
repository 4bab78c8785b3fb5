"""What can be wrong with the pieces that a node sends, and with the files of its cache."""

import hashlib

import msgpack
import trio
from msgspec.structs import replace

DAMAGES = ("flipped", "torn", "shifted", "short", "foreign")
FAULTS = ("late", "stale", *DAMAGES)


class DiskFaults:
    """Damages the files of a cache on disk. A stale file is one that some cache had earlier, sound in itself."""

    def __init__(self, rng):
        self._rng, self._seen = rng, []

    def strike(self, folder):
        """Return what was done, or "" if the folder has no file."""
        rng, paths = self._rng, sorted(folder.glob("*.span"))
        if not paths:
            return ""
        self._seen = [*self._seen[-16:], *(data for path in paths[:4] if (data := path.read_bytes()))]
        path, fault = rng.choice(paths), rng.choice(("torn", "flipped", "zeroed", "stale", "stale", "erased"))
        data = path.read_bytes()
        at = rng.randrange(len(data) + 1)
        match fault:
            case "torn":
                path.write_bytes(data[:at])
            case "flipped":
                path.write_bytes(data[:at] + bytes(byte ^ 1 for byte in data[at : at + 1]) + data[at + 1 :])
            case "zeroed":
                path.write_bytes(data[:at] + bytes(len(data[at : at + 512])) + data[at + 512 :])
            case "stale":
                path.write_bytes(rng.choice(self._seen or [b""]))
            case "erased":
                path.unlink()
        return fault


def sealed(fields):
    """A piece with a valid hash, as a node that lies would make it."""
    body = msgpack.packb(fields)
    return hashlib.sha256(body).digest() + body


def damaged(piece, damage, rng):
    """Return a piece of KV cache or of a snapshot with one of `DAMAGES`. The last three have a valid hash."""
    fields = msgpack.unpackb(piece[32:])
    rows = fields[3]
    at = rng.randrange(len(piece))
    match damage:
        case "flipped":
            return piece[:at] + bytes([piece[at] ^ 1]) + piece[at + 1 :]
        case "torn":
            return piece[:at]
        case "shifted":
            rows[0] += 1
        case "short":
            layers = rows[2] if rows[1] else rows[4]
            longest = layers.index(max(layers, key=len))
            layers[longest] = layers[longest][1:]
        case "foreign":
            fields[rng.randrange(2)] = "f" * 32  # The first two fields name the model and the session.
    return sealed(fields)


def spoil(engine, rng, faults=FAULTS, share=1.0):
    """From now on, that share of the engine's pieces has one of the faults."""
    export, sent = engine.export, [b""]

    async def spoilt(ask):
        made = await export(ask)
        if not made.piece:  # the snapshot of layers of which none is recurrent
            return made
        piece = made.piece
        match rng.choice(faults) if rng.random() < share else "":
            case "late":
                await trio.sleep(rng.uniform(0.1, 3.0))
            case "stale":
                piece = sent[0]
            case damage if damage:
                piece = damaged(piece, damage, rng)
        sent[0] = made.piece
        return replace(made, piece=piece)

    engine.export = spoilt
