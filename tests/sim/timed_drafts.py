"""A draft model for `SimRoom` that takes its time on a node's only core, as a colocated model does."""

from meshd.chain.drafts.model_drafts import DraftModel
from tests.sim.chain_room import node_id


class TimedDrafts:
    """Computes the ``fixed`` guesses one at a time on node ``number``, between that node's steps, for the entry node 1.

    It starts without knowing its acceptance rate, as in a first response.
    """

    source = "model"

    def __init__(self, room, number, fixed, compute_s):
        self.node = node_id(number)
        self._room = room
        self._fixed = fixed
        self._compute_s = compute_s
        self._way_s = room.latency_s * (number != 1)
        self.guess_s = compute_s + 2 * self._way_s
        self._seen = self._have = self._wanted = 0
        self._model = DraftModel(None)
        self._run = None

    def chance(self, ids, ahead):
        for at in range(self._seen, len(ids)):
            is_drafted = at < self._have
            is_right = is_drafted and ids[at] == self._fixed[at]
            self._model.judge(self._fixed[at] if is_drafted else None, ids[at])
            if not is_right:
                self._have = self._wanted = at + 1
                self._run = None
        self._seen = len(ids)
        return self._model.chance

    def propose(self, ids, ahead, most):
        start = len(ids) + len(ahead)
        if self._have >= start + most:
            return self._fixed[start : start + most]
        self._wanted = start + most
        if self._run is None:
            self._draft()
        return ()

    def _draft(self):
        room = self._room
        node = room.nodes[self.node]
        run = self._run = object()

        def compute():
            if self._run is run:
                node.guesses_until = max(node.guesses_until, room.now) + self._compute_s
                room.at(node.guesses_until + self._way_s, arrive)

        def arrive():
            if self._run is not run:
                return
            self._have += 1
            self._run = None
            if self._have < self._wanted:
                self._draft()
            else:
                room.guessed()

        room.after(self._way_s, lambda: node.between_steps(compute))
