"""What can be wrong with the pieces that a node sends."""

import hashlib

import msgpack
import trio
from msgspec.structs import replace

FAULTS = ("late", "flipped", "torn", "stale", "shifted", "short")


def sealed(fields):
    """A piece with a valid hash, as a node that lies would make it."""
    body = msgpack.packb(fields)
    return hashlib.sha256(body).digest() + body


def spoil(engine, rng, faults=FAULTS, share=1.0):
    """From now on, that share of the engine's pieces has one of the faults."""
    export, sent = engine.export, [b""]

    async def spoilt(ask):
        made = await export(ask)
        piece, fields, at = made.piece, msgpack.unpackb(made.piece[32:]), rng.randrange(len(made.piece))
        match rng.choice(faults) if rng.random() < share else "":
            case "late":
                await trio.sleep(rng.uniform(0.1, 3.0))
            case "flipped":
                piece = piece[:at] + bytes([piece[at] ^ 1]) + piece[at + 1 :]
            case "torn":
                piece = piece[:at]
            case "stale":
                piece = sent[0]
            case "shifted":
                fields[3][0] += 1
                piece = sealed(fields)
            case "short":
                fields[3][2][0] = fields[3][2][0][1:]
                piece = sealed(fields)
        sent[0] = made.piece
        return replace(made, piece=piece)

    engine.export = spoilt
