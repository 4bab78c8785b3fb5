"""Findings about the model list: models that cannot be served, and devices that do not serve a listed model."""

from __future__ import annotations

from collections.abc import Iterator

from meshd.status.doctor.evidence import Documents, at, shell
from meshd.status.doctor.layers import bring_back
from meshd.status.documents import Finding
from meshd.status.model import ReasonCode
from meshd.status.translator import code_of


def findings(documents: Documents) -> Iterator[Finding]:
    """Yield findings, most urgent first."""
    for model in documents.listed:
        if model.gone:
            yield bring_back("listed_model", f"{model.name} cannot be served", model.gone)
            continue
        if model.state.is_halted:
            text = f"{model.name} cannot be served: {model.reason}"
            remedy = "if you no longer want the model, take it off the model list"
            yield Finding("listed_model", "error", text, remedy, shell("meshd", "stop", model.name, "--room"))
            continue  # The model's reason already names the devices.
        if model.state.is_unloaded or model.replicas >= 2:
            continue
        for node in model.left_out:
            if code_of(node.reason) == ReasonCode.ENTRY_ONLY:  # The node is deliberately configured to hold no layers.
                continue
            text = f"{node.name} does not serve {model.name}: {node.reason}"
            command = shell("meshd", "status", *at(documents.node(node.name)))
            yield Finding(
                "left_out",
                "warning",
                text,
                "the node starts serving the model once that problem is fixed. To see its state:",
                command,
                (node.name,),
            )
