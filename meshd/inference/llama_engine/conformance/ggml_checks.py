"""The conformance checks that need no model. Each public function tests the assumption of its name.

They run in a short-lived child process, so they free nothing and may crash.
"""

from __future__ import annotations

import ctypes
import functools
import importlib
import struct
from collections.abc import Sequence
from ctypes import c_float, c_int64, c_size_t, c_void_p
from typing import Any, Final

from meshd.inference.llama_engine import devices
from meshd.inference.llama_engine.conformance.assumptions import Violated, expect
from meshd.inference.llama_engine.conformance.child import report
from meshd.inference.llama_engine.ggml import (
    COMPUTE,
    F16,
    F32,
    INPUT,
    NO_OPERATOR,
    VIEW_OPERATORS,
    GgmlTensor,
    PoolOptions,
    function,
    operator,
)
from meshd.inference.llama_engine.gpu import device_trial
from meshd.inference.llama_engine.graph.cell_lists import I32
from meshd.inference.llama_engine.kv.head_major import COPY, GgmlBuffer
from meshd.models.gguf.tensor_types import BLOCKS, TYPES

# llama.cpp raises its major version when it breaks its C API, in ways that no test could anticipate.
_NEWEST_MAJOR: Final = 1
_ARENA_BYTES: Final = 1 << 20
# meshd calls these functions only for GPUs or for some models, so no other check would notice their absence.
_RARE_FUNCTIONS: Final = (
    *("backend_buft_get_device", "backend_buft_get_alignment", "backend_buft_get_max_size"),
    *("backend_buft_get_alloc_size", "backend_dev_buffer_type", "backend_dev_buffer_from_host_ptr"),
    *("set_abort_callback", "unary_op_name", "op_desc", "is_contiguous", "quantize_chunk"),
)
# Any other operator may be missing. No graph node then matches it, and llama.cpp computes whatever has replaced it.
_BASIC_OPERATORS: Final = (
    *VIEW_OPERATORS,
    *("MUL_MAT", "MUL_MAT_ID", "GET_ROWS", "SET_ROWS", "CPY", "FILL", "SCALE", "ROPE", "FLASH_ATTN_EXT"),
)


def loading() -> None:
    """Check that the three main libraries load."""
    for name in ("ggml-base", "ggml", "llama"):
        devices.shared_library(name)
    devices.log_only_warnings()


def major_version() -> None:
    """Report the version, and check that it has not announced a break of the C API."""
    version = devices.library_version()
    expect(version, "it lacks llama_version, so it is older than llama.cpp's stable API")
    report("version", version)
    major = version.partition(".")[0]
    is_known = major.isdecimal() and int(major) <= _NEWEST_MAJOR
    expect(is_known, f"it is llama.cpp {version}, and this meshd knows the API of {_NEWEST_MAJOR}.x")


def ggml_functions() -> None:
    """Check that ggml exports the functions that no other check calls."""
    for name in _RARE_FUNCTIONS:
        expect(hasattr(devices.shared_library("ggml-base"), f"ggml_{name}"), f"it lacks ggml_{name}")


def operator_names() -> None:
    """Check that the operators without which meshd cannot read a graph keep their names."""
    expect(operator("NONE") == 0, "NONE is not the first operator")
    for name in _BASIC_OPERATORS:
        expect(operator(name) != NO_OPERATOR, f"it lacks {name}")


def tensor_struct() -> None:
    """Compare the fields of `GgmlTensor` with tensors that ggml has built."""
    expect(function("get_mem_size", c_size_t, c_void_p)(_arena()) == _ARENA_BYTES, "ggml_init_params has changed")
    left = _tensor(8, 3)
    right = _tensor(8, 5)
    product = _build("mul_mat", left, right)
    function("build_forward_expand", None, c_void_p, c_void_p)(_build("new_graph"), product)
    function("set_input", None, c_void_p)(right)
    node = _mirror(product)
    view = _mirror(_build("view_1d", left, c_int64(2), c_size_t(8)))
    # ggml's object header, which precedes each tensor, has four words or is padded to 32 bytes.
    header_bytes = function("tensor_overhead", c_size_t)() - ctypes.sizeof(GgmlTensor)
    name_offset = function("get_name", c_void_p, c_void_p)(product) - ctypes.addressof(node)
    fields = {
        "size": 0 < header_bytes <= 32,
        "type": _mirror(_tensor(8, kind=I32)).type == I32,
        "shape": (node.ne[:], node.nb[:]) == ([3, 5, 1, 1], [4, 12, 60, 60]),
        "operator": node.op == operator("MUL_MAT"),
        "operand list": node.src[:3] == [left.value, right.value, None],
        "flag set": node.flags == COMPUTE and _mirror(right).flags & INPUT,
        "view": (view.view_src, view.view_offs) == (left.value, 8),
        "data pointer": node.data == function("get_data", c_void_p, c_void_p)(product),
        "name": name_offset == GgmlTensor.name.offset,
    }
    for field, matches in fields.items():
        expect(matches, f"its {field} differs from what meshd expects")
    _expect_node("scale_bias", [left], [2.0, 3.0], [2.0, 3.0])


def tensor_types() -> None:
    """GGUF files and meshd's kernels identify a type by its number, so each name must still have that number."""
    for kind in TYPES:
        name = function("type_name", ctypes.c_char_p, ctypes.c_int)(kind) or b""
        expect(name.upper() == kind.name.encode(), f"type {kind.value} is not {kind.name}")
        block = function("blck_size", c_int64, ctypes.c_int)(kind), function("type_size", c_size_t, ctypes.c_int)(kind)
        # No file holds Q8_1, and the ``gguf`` package has an outdated size for it.
        expect(block == BLOCKS[kind] or kind.name == "Q8_1", f"the blocks of {kind.name} have another size")


def backend_structs() -> None:
    """Compare meshd's mirrors of two structs with what ggml writes into them."""
    size = ctypes.sizeof(PoolOptions)
    memory = ctypes.create_string_buffer(b"\xff" * 8 * size, 8 * size)
    function("threadpool_params_init", None, c_void_p, ctypes.c_int)(memory, 7)
    pool = PoolOptions.from_buffer(memory)
    has_pool_fields = (pool.n_threads, pool.prio, pool.strict_cpu, pool.paused) == (7, 0, False, False)
    expect(has_pool_fields and set(memory.raw[size:]) == {0xFF}, "ggml_threadpool_params has changed")
    cpu = devices.processor()
    found = devices.properties_of(cpu)
    has_device_fields = (found.name, found.kind, found.bus_id) == (b"CPU", 0, None)
    expect(has_device_fields and devices.maps_host_memory(cpu), "ggml_backend_dev_props has changed")


def arithmetic() -> None:
    """Check that the CPU backend loads and multiplies correctly."""
    device_trial.check(devices.processor())


def bindings() -> None:
    """Import the bindings, which look up every function of the API."""
    try:
        importlib.import_module("meshd.inference.llama_engine.bindings")
    except AttributeError as error:
        raise Violated(str(error).split(": ", 1)[-1]) from None  # This removes the library's path.


def buffer_struct() -> None:
    """Check that `GgmlBuffer` matches, and that ggml calls the copy functions that meshd puts into it."""
    kind = devices.backend_call("cpu_buffer_type", c_void_p)
    address = function("backend_buft_alloc_buffer", c_void_p, c_void_p, c_size_t)(kind, 192)
    buffer = GgmlBuffer.from_address(address)
    expect((buffer.kind, buffer.size) == (kind, 192), "its fields have moved")
    expect(not any([*buffer.copy_2d, buffer.set_many, buffer.get_many]), "some copies would bypass meshd's hooks")
    tensor = _tensor(8)
    _mirror(tensor).buffer = address
    copies = []
    hook = COPY(lambda _buffer, _tensor, _data, offset, size: copies.append((offset, size)))
    for verb in ("set", "get"):
        setattr(buffer, f"{verb}_tensor", ctypes.cast(hook, c_void_p))
        copy = function(f"backend_tensor_{verb}", None, c_void_p, c_void_p, c_size_t, c_size_t)
        copy(tensor, ctypes.create_string_buffer(8), 4, 8)
    expect(copies == [(4, 8)] * 2, "its copy functions have moved")


def graph_operands() -> None:
    """Check the nodes that meshd rewrites when it computes a graph itself."""
    attended = [_tensor(16, 2, 4), _tensor(16, 8, 4), _tensor(16, 8, 4), _tensor(8, 2, kind=F16), _tensor(8, kind=I32)]
    factors = [0.5, 2.0, 3.0]
    attention = _expect_node("flash_attn_ext_rows", attended, factors, factors, slots=(0, 1, 2, 3, 5))
    sinks = _tensor(4)
    function("flash_attn_ext_add_sinks", None, c_void_p, c_void_p)(attention, sinks)
    expect(_mirror(attention).src[4] == sinks.value, "the attention sinks have moved")
    _expect_node("set_rows", [_tensor(8, 4), _tensor(8, 2), _tensor(2, kind=I32)], slots=(2, 0, 1))
    _expect_node("get_rows", [_tensor(8, 4), _tensor(2, kind=I32)])
    _expect_node("mul_mat_id", [_tensor(8, 4, 3), _tensor(8, 1, 5), _tensor(2, 5, kind=I32)])
    _expect_node("concat", [_tensor(8), _tensor(8)], [2], [2])
    _expect_node("ssm_conv", [_tensor(5, 8), _tensor(4, 8)])
    delta_shapes = [(4, 2, 3)] * 3 + [(1, 2, 3)] * 2 + [(4, 4, 2)]
    _expect_node("gated_delta_net", [_tensor(*shape) for shape in delta_shapes], [c_int64(2)], [2])
    scanned = [_tensor(*shape) for shape in ((4, 8, 2), (8, 2, 3), (2, 3), (1, 2), (4, 1, 3), (4, 1, 3))]
    _expect_node("ssm_scan", [*scanned, _tensor(1, kind=I32)], [c_int64(2)], [2])


def kernel_operands() -> None:
    """Check that each operand and parameter is where meshd's kernels read it."""
    rows = _tensor(16, 4, 2)
    for name in ("norm", "rms_norm", "l2_norm", "fill"):
        _expect_node(name, [rows], [0.25], [0.25])
    _expect_node("soft_max_ext", [rows, _tensor(16, 4)], [0.5, 2.0], [0.5, 2.0])
    _expect_node("permute", [rows], [0, 2, 1, 3], [0, 2, 1, 3])
    _expect_node("argsort", [rows], [1], [1])
    _expect_node("arange", [], [1.0, 9.0, 2.0], [1.0, 9.0, 2.0])
    _expect_node("pool_1d", [rows], [0, 4, 2, 1], [0, 4, 2, 1])
    _expect_node("pool_2d", [rows], [0, 4, 1, 2, 3, 0.0, 0.0], [0, 4, 1, 2, 3])
    _expect_node("add_id", [rows, _tensor(16, 8), _tensor(4, 2, kind=I32)])
    _expect_node("swiglu_swapped", [rows], [], [operator("SWIGLU", "glu_op"), 1])
    _expect_node("swiglu_oai", [rows, _tensor(16, 4, 2)], [2.0, 7.0], [operator("SWIGLU_OAI", "glu_op"), 0, 2.0, 7.0])
    _expect_node("lightning_indexer", [rows, _tensor(16, 1, 8), _tensor(4, 2), _tensor(8, 2, kind=F16)])
    _expect_node("dsv4_hc_comb", [_tensor(24, 2), _tensor(3), _tensor(24)], [0.25, 5], [0.25, 5])
    _expect_node("dsv4_hc_pre_gated", [rows, _tensor(16, 4, 2)], [0.25], [0.25, 1])
    _expect_node("dsv4_hc_post", [_tensor(16, 2), rows, _tensor(4, 2), _tensor(4, 4, 2)])
    yarn = [100.0, 0.5, 0.25, 2.0, 32.0, 3.0]
    sections = [1, 2, 3, 0]
    rope = _expect_node(
        "rope_multi",
        [rows, _tensor(8, kind=I32), _tensor(6)],
        [12, (ctypes.c_int * 4)(*sections), 8, 512, *yarn],
        [0, 12, 8, 0, 512, *yarn, *sections],
    )
    function("rope_set_offset", c_void_p, c_void_p, ctypes.c_int)(rope, 4)
    function("rope_set_truncate", c_void_p, c_void_p, ctypes.c_bool)(rope, False)
    parameters = _mirror(rope).op_params
    expect((parameters[3], parameters[15]) == (1, 4), "the options of RoPE have moved")
    custom = _mirror(_build("custom_4d", F32, *[c_int64(1)] * 4, None, 0, c_void_p(64), 3, c_void_p(128)))
    has_callback = struct.unpack_from("PiP", custom.op_params) == (64, 3, 128)
    expect(has_callback and custom.op == operator("CUSTOM"), "custom operators have changed")


@functools.cache
def _arena() -> c_void_p:
    options = devices.ArenaOptions(_ARENA_BYTES, None, False)
    return c_void_p(function("init", c_void_p, devices.ArenaOptions)(options))


def _build(name: str, *arguments: Any) -> c_void_p:
    """Return the tensor or graph that the function ``ggml_NAME`` makes in the arena."""
    make = devices.shared_library("ggml-base")[f"ggml_{name}"]
    make.restype = c_void_p
    return c_void_p(make(_arena(), *(c_float(each) if isinstance(each, float) else each for each in arguments)))


def _tensor(*shape: int, kind: int = F32) -> c_void_p:
    return _build("new_tensor", kind, len(shape), (c_int64 * 4)(*shape))


def _mirror(tensor: c_void_p) -> GgmlTensor:
    return ctypes.cast(tensor, ctypes.POINTER(GgmlTensor)).contents


def _expect_node(
    name: str,
    operands: Sequence[c_void_p],
    arguments: Sequence[Any] = (),
    parameters: Sequence[float] = (),
    *,
    slots: Sequence[int] = (),
) -> c_void_p:
    """Return the graph node that ``ggml_NAME`` makes of ``operands`` and ``arguments``.

    Raises Violated unless it has exactly these ``parameters``, and the operands in order or at the indices ``slots``.
    """
    made = _build(name, *operands, *arguments)
    node = _mirror(made)
    placed = {slot: operand.value for slot, operand in zip(slots or range(len(operands)), operands, strict=True)}
    expect({slot: each for slot, each in enumerate(node.src) if each} == placed, f"ggml_{name} has other operands")
    packed = b"".join(struct.pack("f" if isinstance(each, float) else "i", each) for each in parameters)
    expect(bytes(node.op_params).rstrip(b"\0") == packed.rstrip(b"\0"), f"ggml_{name} has other parameters")
    return made
