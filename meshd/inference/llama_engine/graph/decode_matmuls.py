"""Chooses how decode matmuls run: unchanged, in smaller row groups, or split with a tensor-parallel partner.

`matmul.py` has the mechanism. Prefill matmuls are never changed here.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from typing import TYPE_CHECKING

from meshd.errors import Conflict
from meshd.inference.engine import BePartner, Borrow, Borrowed, PartnerPort
from meshd.inference.llama_engine.ggml import Array, CpuBackend, GgmlTensor
from meshd.inference.llama_engine.graph.matmul import MatmulPlan, Matrix, Multiplier
from meshd.inference.worker.calls.messages import EndBorrow
from meshd.links.interface import Message
from meshd.vocabulary import LayerRange

if TYPE_CHECKING:
    from meshd.inference.llama_engine.tensor_parallel.leader import Leader
    from meshd.inference.llama_engine.tensor_parallel.partner import Partner

Groups = Sequence[Sequence[Matrix]]


class DecodeMatmuls:
    """Plans a stage's decode matmuls, and splits them with a tensor-parallel partner if there is one.

    ``groups`` returns the stage's weight matrices, grouped by shared input. The stage holds ``lock`` while it computes
    or changes its slices, and calls `reload` after a change.
    """

    def __init__(self, groups: Callable[[], Groups], backend: CpuBackend, *, exact: bool) -> None:
        self.lock = threading.Lock()
        self._groups, self._exact = groups, exact
        self._multiplier = Multiplier(backend, exact=exact)
        self._leader: Leader | None = None
        self._partner: Partner | None = None
        self._borrowed: LayerRange | None = None
        # Matmuls that share an input are computed together. Their results are stored here, keyed by weight address,
        # until each one's graph node runs.
        self._ready: dict[int, Array] = {}
        self._matrices: dict[int, Matrix] | None = None  # The matrices are keyed by address and collected on first use.
        # This maps names to the weight matrices that support tensor parallelism. The threads of `Partner` also read it.
        self._divisible: dict[str, Matrix] = {}
        # These groups of matrices are multiplied jointly with the tensor-parallel partner. Each is keyed by the address
        # of its first matrix.
        self._shared: dict[int, Sequence[Matrix]] = {}
        # For each batch size, this caches how many input rows each matrix may multiply at once.
        self._groups_of: dict[int, dict[int, int]] = {}

    def close(self) -> None:
        """Disconnect from the tensor-parallel partner."""
        with self.lock:
            self._divisible.clear()
            self._unpair()

    def plan(self, n: int) -> MatmulPlan | None:
        """Return a plan of which matmuls to split for a decode batch of ``n`` tokens, or None if no plan is needed.

        A matmul is split either into smaller batches, or between this engine and its tensor-parallel partner.
        """
        if self._leader is None and (n == 1 or not self._exact):
            return None
        if n not in self._groups_of:
            matrices = self.reload() if self._matrices is None else self._matrices
            groups = {at: self._multiplier.group_rows(matrix, n) for at, matrix in matrices.items()}
            self._groups_of[n] = {at: most for at, most in groups.items() if most < n}
        self._ready.clear()
        leader = self._leader
        shared = frozenset(
            matrix.address for group in self._shared.values() if leader and leader.shares(group, n) for matrix in group
        )
        return MatmulPlan(self._groups_of[n], shared, self._multiply)

    def reload(self) -> dict[int, Matrix]:
        """Collect the stage's weight matrices again, and return them keyed by address.

        This also records which matrices can be split with a tensor-parallel partner.
        """
        # Clear these first, because the weights that they point to may have been unmapped.
        for old in (self._divisible, self._shared, self._groups_of):
            old.clear()
        groups = self._groups()
        self._matrices = {matrix.address: matrix for group in groups for matrix in group}
        if self._leader is not None or self._partner is not None:
            self._divisible |= {matrix.name: matrix for matrix in self._divisible_of(list(self._matrices.values()))}
        if (layers := self._borrowed) is not None:
            able = ([m for m in group if m.name in self._divisible and m.layer in layers] for group in groups)
            self._shared = {group[0].address: group for group in able if group}
        return self._matrices

    def _divisible_of(self, matrices: Sequence[Matrix]) -> list[Matrix]:
        samples = {matrix.kind: matrix for matrix in matrices}
        kinds = {kind for kind, sample in samples.items() if self._multiplier.divisible(sample)}
        return [matrix for matrix in matrices if matrix.kind in kinds]

    def _multiply(self, node: GgmlTensor) -> None:
        address = node.src[0]
        if address not in self._ready:
            rows, matrix = node.source(1).rows(), (self._matrices or {})[address]
            if self._leader is not None and (group := self._shared.get(address)):
                results = self._leader.products_of(group, rows)
                self._ready = {each.address: result for each, result in zip(group, results, strict=True)}
            else:
                self._ready[address] = self._multiplier.product(matrix, rows, 0, matrix.rows)
        node.rows()[:] = self._ready.pop(address)

    # --- Tensor-parallel pairing ---

    def pair(self, message: Message) -> Message | None:
        """Handle a request to start, stop or report on tensor parallelism, and return the reply if there is one."""
        with self.lock:
            match message.kind:
                case BePartner.KIND:
                    return self._be_partner(BePartner.read_untrusted(message)).message()
                case Borrow.KIND:
                    self._borrow(Borrow.read_untrusted(message))
                case EndBorrow.KIND:
                    self._unpair()
                    return None
            if (leader := self._leader) is None:
                raise Conflict("this engine has no partner")
            leader.keep_alive()
            return Borrowed(leader.round_trip_ms, leader.products, leader.fault).message()

    def _be_partner(self, ask: BePartner) -> PartnerPort:
        from meshd.inference.llama_engine.tensor_parallel.partner import Partner  # noqa: PLC0415  # This imports cryptography.

        self._partner = self._partner or Partner(self._divisible, self._multiplier, self.lock)
        self.reload()
        return PartnerPort(self._partner.listen(ask.host, ask.key))

    def _borrow(self, ask: Borrow) -> None:
        from meshd.inference.llama_engine.tensor_parallel.leader import Leader  # noqa: PLC0415  # This imports cryptography.

        self._unpair()
        self._leader, self._borrowed = Leader(ask.host, ask.port, ask.key, self._multiplier), ask.layers
        self.reload()

    def _unpair(self) -> None:
        if self._leader is not None:
            self._leader.close("the pairing has ended")
        self._leader, self._borrowed, self._shared = None, None, {}
