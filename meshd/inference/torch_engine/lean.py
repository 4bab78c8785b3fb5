"""Lazy imports: loads transformers without torch's compiler and distributed tensors, which a worker never uses.

transformers imports both only to mark functions for the compiler and to check whether a tensor is distributed. Torch also imports
a computer algebra system to evaluate plain booleans. That loads 900 modules (measured: 95 MB of private memory and 3 s per
start). `install` adds an import finder that supplies stubs with the few functions needed. Torch then reports a build without
distributed support, which transformers handles.

Invariant: accessing any other attribute of a stub loads torch's real module, so nothing breaks.
"""

from __future__ import annotations

import functools
import importlib
import operator
import os
import sys
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from importlib.abc import Loader, MetaPathFinder
from importlib.machinery import ModuleSpec
from pathlib import Path
from types import ModuleType
from typing import Any, Final

# torch's compiler package is replaced with a stub, because it is slow to import and never used.
_COMPILER: Final = "torch._dynamo"
# transformers' masks import this submodule, which works without the rest of the compiler.
_STANDALONE_SUBMODULE: Final = "torch._dynamo._trace_wrapped_higher_order_op"
# The modules for symbolic shapes and computer algebra are also replaced with stubs.
_SYMBOLS: Final = "torch.fx.experimental.symbolic_shapes"
_ALGEBRA: Final = "sympy"
# Importing this package triggers the patch that makes torch report no distributed support.
_MODELS: Final = "transformers"


class _StubModule(ModuleType):
    """A stub module that provides ``functions``, and imports the real module when anything else is accessed."""

    def __init__(self, name: str, functions: Mapping[str, Any]) -> None:
        super().__init__(name)
        vars(self).update(functions)

    def __getattr__(self, name: str) -> Any:
        if name.startswith("__"):
            raise AttributeError(name)
        return getattr(_real(self.__name__), name)


class _StubLoader(Loader):
    def create_module(self, spec: ModuleSpec) -> ModuleType:
        return _StubModule(spec.name, _FUNCTIONS[spec.name])

    def exec_module(self, module: ModuleType) -> None:
        """Do nothing, as a stub has no code to run."""


class _LoadedAlready(Loader):
    """An import loader that returns an existing module, for when a nested import has already loaded it."""

    def __init__(self, module: ModuleType) -> None:
        self._module = module
        self._spec = module.__spec__

    def create_module(self, _spec: ModuleSpec) -> ModuleType:
        return self._module

    def exec_module(self, module: ModuleType) -> None:
        module.__spec__ = self._spec


class _Finder(MetaPathFinder):
    def __init__(self) -> None:
        self.replaced = set(_FUNCTIONS)

    def find_spec(self, name: str, path: Sequence[str] | None, _target: ModuleType | None = None) -> ModuleSpec | None:
        if name == _MODELS:
            _undistribute()
        if (
            name.startswith(_COMPILER + ".")
            and name != _STANDALONE_SUBMODULE
            and isinstance(sys.modules[_COMPILER], _StubModule)
        ):
            _real(_COMPILER)  # Any other submodule needs the real compiler package.
            loaded = sys.modules.get(name)
            return None if loaded is None else ModuleSpec(name, _LoadedAlready(loaded))
        if name not in self.replaced:
            return None
        spec = ModuleSpec(name, _StubLoader(), is_package=name == _COMPILER)
        if name == _COMPILER:
            spec.submodule_search_locations = [str(Path(folder) / "_dynamo") for folder in path or ()]
        return spec


def install() -> None:
    """Install the import hook that replaces torch's unused modules with stubs. Modules already imported are unchanged."""
    if _FINDER not in sys.meta_path and not os.environ.get("MESHD_FULL_TORCH"):
        sys.meta_path.insert(0, _FINDER)


def _undistribute() -> None:
    distributed = importlib.import_module("torch.distributed")
    if "torch.distributed.tensor" not in sys.modules:
        vars(distributed)["is_available"] = lambda: False


@contextmanager
def without_algebra() -> Iterator[None]:
    """Replace sympy with a stub inside this ``with`` block, which must not use symbolic shapes."""
    if _ALGEBRA in sys.modules or _FINDER not in sys.meta_path:
        yield
        return
    sys.modules[_ALGEBRA] = _StubModule(_ALGEBRA, {"Basic": type("Basic", (), {})})
    try:
        yield
    finally:
        _drop(_ALGEBRA)


def _real(name: str) -> ModuleType:
    """Load the real module and replace its stub."""
    _FINDER.replaced.discard(name)
    _drop(_ALGEBRA)
    _drop(name)
    return importlib.import_module(name)


def _drop(name: str) -> None:
    if isinstance(sys.modules.get(name), _StubModule):
        del sys.modules[name]
        parent, _, child = name.rpartition(".")
        if parent:
            # Remove the stub from its parent package too, or the real module would find it there while loading.
            vars(sys.modules[parent]).pop(child, None)


def _unmarked(function: Callable[..., Any]) -> Callable[..., Any]:
    return function


def _disable(function: Callable[..., Any] | None = None, *_args: Any, **_options: Any) -> Callable[..., Any]:
    return function or _unmarked


def _for_numbers(name: str, answer: Callable[[Any], Any]) -> Callable[..., Any]:
    """Return a stub for the function ``name`` of torch's `symbolic_shapes` module.

    The stub returns ``answer(value)`` for a plain bool or int, and calls the real function for any other value.
    """

    def function(value: Any, *more: Any, **options: Any) -> Any:
        return (
            answer(value) if isinstance(value, bool | int) else getattr(_real(_SYMBOLS), name)(value, *more, **options)
        )

    return function


def _sym_eq(one: Any, other: Any) -> Any:
    if isinstance(one, tuple | list) and isinstance(other, tuple | list):
        return len(one) == len(other) and all(map(_sym_eq, one, other))
    if isinstance(one, bool | int) and isinstance(other, bool | int):
        return one == other
    return _real(_SYMBOLS).sym_eq(one, other)


# This maps each stubbed module to the functions that its stub provides.
_FUNCTIONS: Final[Mapping[str, Mapping[str, Any]]] = {
    _COMPILER: {"assume_constant_result": _unmarked, "allow_in_graph": _unmarked, "disable": _disable},
    _SYMBOLS: {
        **{
            name: _for_numbers(name, lambda value: value)
            for name in (
                "expect_true",
                "statically_known_true",
                "guard_or_false",
                "guard_or_true",
                "guard_size_oblivious",
                "guarding_hint_or_throw",
            )
        },
        "has_guarding_hint": _for_numbers("has_guarding_hint", lambda _value: True),
        "has_free_unbacked_symbols": _for_numbers("has_free_unbacked_symbols", lambda _value: False),
        "is_nested_int": _for_numbers("is_nested_int", lambda _value: False),
        "sym_eq": _sym_eq,
        "sym_or": lambda *values: functools.reduce(operator.or_, values),
        "sym_and": lambda *values: functools.reduce(operator.and_, values),
    },
}
_FINDER: Final = _Finder()
