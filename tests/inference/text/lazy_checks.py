"""Lazy grammars for a model whose tokens are bytes."""

import json

from meshd.inference.engine import Constraint
from meshd.inference.text.grammar import CallGrammar
from meshd.inference.worker.decoding.call_checker import CallChecker
from meshd.inference.worker.decoding.masks import compile_grammar
from tests.fakes.chain import SESSION

END = 0


def lazy_constraint(form, schemas, reasoning=None):
    tools = tuple((name, json.dumps(schema)) for name, schema in schemas.items())
    return Constraint(eos_ids=(END,), lazy_grammar=compile_grammar(CallGrammar(form, tools, reasoning)))


def byte_checker():
    return CallChecker(lambda: lambda token: bytes([token]))


def rejected(constraint, text):
    """Return a response from its first rejected byte on, "" if it may not end, or None if all of it is allowed."""
    checker, ids = byte_checker(), tuple(text.encode())
    for at, token in enumerate((*ids, *constraint.eos_ids[:1])):
        if not checker.allowed(SESSION, constraint, ids[:at], [token]):
            return bytes(ids[at:]).decode(errors="replace")
    return None
