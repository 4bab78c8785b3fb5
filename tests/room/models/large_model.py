"""A random model of any size on a mock hub, and a room whose disks are too small for it."""

from __future__ import annotations

import contextlib
import os
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from math import prod
from pathlib import Path

import gguf
import numpy as np
import pytest

from meshd.cli.local_room import LocalNode, LocalRoom
from meshd.models.storage.store import ModelStore
from meshd.vocabulary import MB
from tests.models.download.hub_server import Hub
from tests.rooms import ports, tried, until

NAME = "org/name:Q4_K_M"
FILE = "random-Q4_K_M.gguf"
_KIND = gguf.GGMLQuantizationType.Q4_K
_BLOCK_VALUES, _BLOCK_BYTES = gguf.GGML_QUANT_SIZES[_KIND]
_HEAD = 64
_TOKENS = ["<unk>", "<s>", "</s>", *(f"<0x{byte:02X}>" for byte in range(256))]
_IN_MEMORY_MB = 1024  # larger disks are loop devices, whose pages the system can take back


def write_model(path: Path, size_mb: int) -> Path:
    """A Qwen3 with experts and a tied head. As in some published files, all experts come first: the layers are not in order."""
    layers, width, feed = (36, 2048, 768) if size_mb >= 2048 else (9, 256, 256)
    layer_values = size_mb * MB // layers // _BLOCK_BYTES * _BLOCK_VALUES
    experts = round((layer_values - 2.5 * width * width) / (3 * width * feed))
    writer = gguf.GGUFWriter(path, "qwen3moe")
    sizes = {"block_count": layers, "context_length": 4096, "embedding_length": width, "feed_forward_length": feed}
    sizes |= {"expert_count": experts, "expert_used_count": 4, "expert_feed_forward_length": feed}
    sizes |= {"head_count": width // _HEAD, "head_count_kv": width // _HEAD // 4, "layer_norm_rms_eps": 1e-6}
    sizes |= {"key_length": _HEAD, "value_length": _HEAD, "file_type": gguf.LlamaFileType.MOSTLY_Q4_K_M}
    for key, value in sizes.items():
        getattr(writer, f"add_{key}")(value)
    writer.add_tokenizer_model("llama")
    writer.add_token_list(_TOKENS)
    writer.add_token_types([gguf.TokenType.CONTROL] * 3 + [gguf.TokenType.BYTE] * 256)
    writer.add_chat_template("{% for message in messages %}{{ message.content }}{% endfor %}")
    of_experts = {"ffn_gate_exps": (experts, feed, width), "ffn_up_exps": (experts, feed, width)}
    of_experts |= {"ffn_down_exps": (experts, width, feed)}
    others = {"attn_q": (width, width), "attn_k": (width // 4, width), "attn_v": (width // 4, width)}
    others |= {"attn_output": (width, width), "ffn_gate_inp": (experts, width), "attn_norm": (width,)}
    others |= {"ffn_norm": (width,), "attn_q_norm": (_HEAD,), "attn_k_norm": (_HEAD,)}
    shapes = {
        f"blk.{n}.{name}": shape for part in (of_experts, others) for n in range(layers) for name, shape in part.items()
    }
    shapes |= {"token_embd": (len(_TOKENS), width), "output_norm": (width,)}
    for name, shape in shapes.items():
        if _is_float(name):
            writer.add_tensor_info(f"{name}.weight", shape, np.dtype(np.float32), 4 * prod(shape))
        else:
            in_bytes = *shape[:-1], shape[-1] // _BLOCK_VALUES * _BLOCK_BYTES
            writer.add_tensor_info(f"{name}.weight", in_bytes, np.dtype(np.uint8), prod(in_bytes), _KIND)
    writer.write_header_to_file()
    writer.write_kv_data_to_file()
    writer.write_ti_data_to_file()
    rng = np.random.default_rng(1)
    for name, shape in shapes.items():
        writer.write_tensor_data(_values(name, shape, rng))
    writer.close()
    return path


def _is_float(name: str) -> bool:
    return name.endswith(("norm", "ffn_gate_inp"))


def _values(name: str, shape: tuple[int, ...], rng: np.random.Generator) -> np.ndarray:
    if name.endswith("norm"):
        return np.ones(shape, np.float32)
    if _is_float(name):
        return rng.standard_normal(shape, np.float32) * np.float32(shape[-1] ** -0.5)
    calm = 0.3 if name.endswith(("attn_output", "ffn_down_exps")) else 1.0  # else it is too chaotic to be proven
    spread = 0.1 if name == "token_embd" else calm * shape[-1] ** -0.5
    words = rng.bit_generator.random_raw(prod(shape) // _BLOCK_VALUES * _BLOCK_BYTES // 8)
    blocks = words.view(np.uint8).reshape(-1, _BLOCK_BYTES)
    scale = spread / (4.6 * 32)
    blocks[:, :4] = np.array([scale, 7.5 * scale], np.float16).view(np.uint8)
    blocks[:, 4:16] = [0xA0] * 8 + [0] * 4  # all scales and minimums are 32, so the mean is 0
    return blocks


@contextlib.contextmanager
def hub_with_model(folder: Path, size_mb: int) -> Iterator[Hub]:
    folder.mkdir()
    write_model(folder / FILE, size_mb)
    try:
        with Hub(folder).running() as hub:
            hub.etag_of(folder / FILE)  # a client would not wait for the hash of gigabytes
            yield hub
    finally:
        (folder / FILE).unlink()


def met(room: LocalRoom) -> None:
    """Wait until all nodes that run see each other."""
    alive = [name for name, node in room.nodes.items() if node.alive]
    for name in alive:
        with room.client(name) as client:

            def seen() -> int:
                peers = tried(lambda: client.get("/mesh/peers")["peers"]) or ()
                return sum(peer["state"] == "alive" for peer in peers)

            until(lambda: seen() == len(alive) - 1, f"{name} sees the others")


@dataclass
class SmallDisks:
    """Devices whose state folders are disks of their own. Only the processes ``within`` their mount namespace see these."""

    room: LocalRoom
    within: Sequence[str]
    root: Path

    def meshd(self, name: str, *words: str, timeout_s: float) -> subprocess.CompletedProcess[str]:
        """Type a command on a device."""
        command = [*self.within, sys.executable, "-m", "meshd", *words]
        variables = {**os.environ, "MESHD_STATE_DIR": str(self.room.nodes[name].home)}
        return subprocess.run(
            command,
            env=variables,
            stdin=subprocess.DEVNULL,
            capture_output=True,
            text=True,
            timeout=timeout_s,
            check=False,
        )

    def store(self, name: str) -> ModelStore:
        return ModelStore.under(self.root / self.room.nodes[name].home.relative_to("/"))


@contextlib.contextmanager
def small_disks(folder: Path, names: Sequence[str], size_mb: int) -> Iterator[SmallDisks]:
    """A room of nodes with default settings."""
    script = []
    for name in names:
        (folder / name).mkdir(parents=True)
        if size_mb <= _IN_MEMORY_MB:
            script.append(f"mount -t tmpfs -o size={size_mb}m,mode=700 tmpfs {name}")
        else:
            script += [f"mkfs.ext4 -q -m 0 -T largefile {name}.img {size_mb}M >&2", f"mount -o loop {name}.img {name}"]
            script.append(f"rm {name}.img")
    command = ["unshare", "--mount", "sh", "-ec", "; ".join([*script, "echo mounted", "exec cat"])]
    if sys.platform != "linux" or os.geteuid():
        pytest.skip("mounting small disks needs Linux and root")
    with subprocess.Popen(command, cwd=folder, stdin=subprocess.PIPE, stdout=subprocess.PIPE) as holder:
        if not holder.stdout.readline():
            pytest.skip("this system mounts no small disks")
        within = "nsenter", f"--target={holder.pid}", "--mount", f"--wd={Path.cwd()}"
        with LocalRoom("", home=folder) as room:
            for name in names:
                joins = [flag for first in list(room.nodes.values())[:1] for flag in ("--join", first.mesh)]
                room.nodes[name] = LocalNode(name, folder / name, *ports(), joins, within)
                room.start(name)
            try:
                met(room)
                yield SmallDisks(room, within, Path(f"/proc/{holder.pid}/root"))
            finally:  # pytest shows it after a failure
                for node in room.nodes.values():
                    print(*node.log.read_text("utf-8", "replace").splitlines()[-40:], sep="\n")
