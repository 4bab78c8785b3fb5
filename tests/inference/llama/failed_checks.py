"""Makes this process's llama.cpp count as one that has failed a conformance check."""

from meshd.inference.llama_engine.conformance import verdict
from meshd.inference.llama_engine.conformance.assumptions import ASSUMPTIONS


def fail_check(monkeypatch, name):
    (assumption,) = (each for each in ASSUMPTIONS if each.name == name)
    monkeypatch.setattr(verdict, "_assumed", [verdict.Verdict((assumption,))])
