"""Diagnoses what is wrong or slow in a room, and suggests fixes. Start with `diagnosis.py`.

The checks are pure functions of a node's documents (``/status``, ``/mesh/peers``, ``/mesh/hive``, ``/mesh/models``),
its event log and the caller's `Probe` results. The dashboard shows the findings from one node's documents, and ``meshd
doctor`` adds the probes. Findings are advice for users and never affect the mesh.
"""
