"""A ledger with the real session table, prefix cache and replication store, whose tokens take one byte each."""

from random import Random

from meshd.inference.engine import BeginCopy, StorePiece
from meshd.inference.prefix import Prefix, prompt_prefix
from meshd.inference.schedule import Schedule
from meshd.inference.worker.kv.ledger import LIVE_CHAT_TTL_S, KvLedger, Use
from meshd.inference.worker.kv.replication_store import ReplicationStore
from meshd.inference.worker.kv.sessions import Sessions
from meshd.vocabulary import LayerRange
from tests.chain.replication.faults import sealed

LAYER = LayerRange(0, 1)
BUDGET = 20_000
ANSWER = 20
TEXTS = [Random(chat).randbytes(4 * BUDGET) for chat in range(30)]


class Plain:
    """A byte for each token."""

    have = 0

    @property
    def nbytes(self):
        return self.have

    def bytes_for(self, tokens):
        return tokens

    def reserve(self, tokens):
        pass

    def truncate(self, n):
        self.have = min(self.have, n)

    def copy_from(self, source, tokens):
        self.have = source.have
        self.truncate(tokens)


class Sharing(Plain):
    def bytes_beside(self, tokens, more):
        return self.have - tokens


class Recurrent(Sharing):
    def truncate(self, n):
        self.have = self.have if n >= self.have else n - n % 500


class Form:
    layers = LAYER
    log_bytes = 0

    def sizes(self, layers):
        return [(1, 0)]

    def windows(self, layers):
        return {}

    def is_finite(self, rows):
        return True


class Pool:
    """A stage with blocks. With ``cells``, it also has a pool for running sessions that is resized like llama.cpp's."""

    blocks = None
    after_resize = None
    pool_bytes = BUDGET
    unallocated_bytes = 0
    fixed_bytes = 0
    checkpoint_bytes = 0
    checkpoint_places = None
    sheddable_bytes = 0
    shed_bytes = 0

    def __init__(self, *, cells):
        self.cells = cells
        self.reserved_bytes = 0
        self.resizes = 0
        self.spare_bytes = BUDGET
        self.ledger = None

    def limit_caches(self, spare_bytes, _memory_bytes):
        self.spare_bytes = spare_bytes

    @property
    def extra_weights_bytes(self):
        return -self.shed_bytes

    def shed_weights(self, size_bytes):
        self.shed_bytes = max(0, size_bytes)

    def reclaim(self):
        pass

    def fill(self):
        needed = self.ledger.total(Use.SESSION)
        if self.cells and needed > self.reserved_bytes:
            self.reserved_bytes = min(BUDGET, max(needed, min(3 * needed // 2, self.reserved_bytes + self.spare_bytes)))
            self.resizes += 1
            self.ledger.fit_stage()

    def shrink(self):
        assert not self.ledger.total(Use.SESSION), "an answer would pause"
        if self.spare_bytes <= 0:
            self.reserved_bytes = 0
            self.resizes += 1


class Node:
    def __init__(self, state=Sharing, *, pooled=True, cells=False, **ledger):
        self.pool = Pool(cells=cells)
        self.ledger = self.pool.ledger = KvLedger(BUDGET, pool=self.pool if pooled else None, **ledger)
        self.sessions = Sessions(self.ledger, new=lambda _: state(), ttl_s=4 * LIVE_CHAT_TTL_S)
        self.store = ReplicationStore("m", Form(), self.ledger)
        self.now = 0.0

    def begin(self, chat, tokens):
        self.now += 1.0
        prompt = prompt_prefix((), TEXTS[chat][: 4 * tokens])
        prompt = Prefix((), prompt.ids, prompt.schedule, row_exact=True)
        reuse = self.sessions.begin(str(chat), LAYER, prompt, most=tokens - 1, tokens=tokens + ANSWER, now=self.now)
        n = tokens + ANSWER - reuse.have
        found = self.sessions.open(str(chat), LAYER, start=reuse.have, n=n, reserve_tokens=0, now=self.now)
        self.pool.fill()
        found.state.have = tokens + ANSWER
        self.sessions.touch(str(chat), LAYER, self.now)
        return reuse

    def end(self, chat):
        have = found.state.have if (found := self.sessions.get(str(chat), LAYER)) else ANSWER
        self.sessions.drop(
            str(chat), {LAYER: Prefix((), TEXTS[chat][: 4 * have], Schedule(have - ANSWER), row_exact=True)}
        )

    def turn(self, chat, tokens):
        reuse = self.begin(chat, tokens)
        self.end(chat)
        return reuse

    def copy(self, name, tokens):
        self.ledger.now = self.now
        have = self.store.begin(BeginCopy(name, LAYER))
        self.store.store_untrusted(
            StorePiece(name, LAYER, have, sealed(["m", name, [0, 1], [have, tokens, [bytes(tokens)]]]))
        )
