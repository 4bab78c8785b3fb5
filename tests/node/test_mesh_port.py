"""The mesh port that another node's HTTP answer names."""

from __future__ import annotations

import pytest

from meshd.node.join_check import mesh_port_untrusted


@pytest.mark.parametrize(
    ("body", "port"),
    [
        (b'{"mesh":"0.0.0.0:7001"}', 7001),
        (b'{"mesh":"[::]:7001"}', 7001),
        (b'{"mesh":"x:y"}', None),
        (b'{"mesh":5}', None),
        (b'{"error":{}}', None),
        (b"[]", None),
        (b"[" * 10_000, None),
        (b"\xff", None),
        (b"", None),
    ],
)
def test_the_mesh_port_out_of_a_strangers_answer(body: bytes, port: int | None) -> None:
    assert mesh_port_untrusted(b"HTTP/1.1 200 \r\nX: y\r\n\r\n" + body) == port
