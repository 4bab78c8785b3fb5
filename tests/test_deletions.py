"""Every module that deletes or overwrites a file, with the reason why that file is meshd's own.

Where people may keep files too, delete by `meshd.system.deletion`. Anything else needs a row here. The number after a module
counts its raw deletions, so one more is noticed. A module without a number only writes, renames or truncates.
"""

from __future__ import annotations

import ast
import re

from tests.source_tree import modules, nodes

REASONS = {
    "it is the mechanism, and its caller names the files": """
        system.deletion:2 system.full_disk system.posix system.state_folder:1 system.windows""",
    "a temporary folder that this process has made, or a file in it": """
        cli.local_room:2 install.archives:1 install.source_build install.without_python:1 links.identity.certificates
        inference.llama_engine.architecture_probe
        models.download.assemble:2 models.download.carry_over:1 models.download.draft_head_sources:1
        models.download.huggingface.hub_tensors models.download.projector_sources:1 models.storage.later_sidecar
        models.download.variant:1 models.formats.checkpoint models.formats.manifest models.gguf.convert
        models.gguf.writer models.quantize.conversion models.spread.download:1 models.storage.store:2
        models.sources.folder models.sources.gguf_file models.sources.hub:1 models.sources.steps:1 models.sources.table
        staging:1 system.disk cli.launch.command inference.llama_engine.kernels.build models.download.early_trial""",
    "a file that this process has made under a new name": """
        chain.prefix_cache.disk inference.llama_engine.weights.loading inference.llama_engine.weights.slices:1""",
    "a download's own file, in a folder that is named by a hash or a version": """
        install.compiler:2
        install.downloads models.download.huggingface.hub:2 models.download.huggingface.hub_scatter
        models.download.huggingface.verified_file models.formats.qspec models.quantize.writer models.sharing.file_transfer
        models.gguf.layer_copy models.storage.downloads models.storage.incoming_sidecar:1 models.storage.own_files""",
    "a file of a model by its exact name, its draft, or what `meshd qspec --out` names": """
        inference.worker.record_qspec models.storage.backup:2 models.storage.checksums models.storage.repair_log
        models.storage.shard:3 models.storage.trial_verdict""",
    "a file of the store or the state folder by its exact name": """
        chain.routing.memory cli.shared.background gossip.beacons.counter gossip.invites.service:1
        gossip.room_list.service:1 gossip.seeds hosting.lifecycle.kept_models:1 hosting.replica.last_range
        hosting.spares.pooled_models install.services.keepalive install.services.watchdog:1 install.upgrade.consent:1
        install.upgrade.mailbox:2 links.identity.block_list links.identity.local_key links.identity.mesh_key
        links.identity.read_key models.download.pull models.download.shared_progress models.presets:1
        models.storage.claims:1 models.storage.registry:1 models.typed_names node.leaving:1 node.log_file:1
        node.remote.choice:1
        system.head_start node.room_address.saved cli.launch.trust models.download.repeated_import""",
    "an environment that meshd has made, its link, or a package in it": """
        fleet.device.environments:4 fleet.device.unpack install.bootstrap:5 install.engines:4 install.failed_trials:1
        install.llama:3 install.overlay:1 install.removal:4 install.upgrade.builds:1 install.upgrade.service:2
        install.upgrade.trial:1 install.chosen_llama:2""",
    "a boot or system file that meshd wrote, by its exact name": """
        fleet.preparations:2 install.services.launchd:2 install.services.script:1 install.services.systemd:1
        install.services.task_scheduler:2""",
    "what mass-equip keeps under exact names in its own folders": """
        fleet.device.library:4 fleet.device.outbox:2 fleet.device.pip:1 fleet.device.places:4 fleet.device.preparing:1
        fleet.ledger:1 fleet.packages.bundles:2 fleet.packages.llama_builds fleet.packages.wheels""",
    "the same, and the state folder if `mass-equip remove --purge` asks for that": "fleet.device.main:4",
    "no file: a setting of the kernel, and the text of --help": "inference.worker.process cli.help",
}

_DELETES = {"rmtree", "unlink", "rmdir", "removedirs"}
_OVERWRITES = {
    "write_text",
    "write_bytes",
    "write_whole",
    "copyfile",
    "copytree",
    "copy2",
    "extractall",
    "ftruncate",
    "OpenFiles",
}
_QUALIFIED = {"os.replace", "os.rename", "os.truncate", "system.replace", "shutil.copy", "shutil.move"}
_SHELL = re.compile(r"\A/bin/rm\Z|(^|[;&|] *)(rm -|Remove-Item)", re.MULTILINE)


def _deletes(node: ast.AST) -> bool:
    match node:
        case ast.Attribute(attr=name):
            return name in _DELETES or (name == "remove" and ast.unparse(node) == "os.remove")
        case ast.ImportFrom(module="os" | "shutil", names=names):
            return any(alias.name in {*_DELETES, "remove"} for alias in names)
        case ast.List(elts=[ast.Constant(value="rm"), *_]):
            return True
        case ast.Constant(value=str(text)):
            return bool(_SHELL.search(text))
    return False


def _overwrites(node: ast.AST) -> bool:
    match node:
        case ast.Call(func=ast.Attribute(attr="open") | ast.Name(id="open"), args=arguments):
            return any(isinstance(each, ast.Constant) and each.value in ("w", "wb", "w+b", "r+b") for each in arguments)
        case ast.Attribute(attr=name) | ast.Name(id=name):
            return name in _OVERWRITES or (
                name in ("replace", "rename", "truncate", "copy", "move") and ast.unparse(node) in _QUALIFIED
            )
    return False


def test_every_place_that_deletes_or_overwrites_has_a_reason() -> None:
    rows = [row.partition(":") for text in REASONS.values() for row in text.split()]
    listed = {f"meshd.{module}": int(count or 0) for module, _, count in rows}
    paths = dict(modules())
    found = {name: sum(map(_deletes, nodes(path))) for name, path in paths.items()}
    assert {name: count for name, count in found.items() if count != listed.get(name, 0)} == {}
    writing = {name for name, path in paths.items() if any(map(_overwrites, nodes(path)))}
    assert writing - set(listed) == set()
    assert set(listed) - set(paths) == set()
