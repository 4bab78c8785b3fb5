"""Authenticated, encrypted connections between nodes, and the keys that decide who may connect.

Start with `interface`, which defines links, streams and messages. `codec`, `frame`, `fault` and `multiplex` implement
the protocol without I/O, and `link` runs it on trio over a `transport`. `pool` manages a node's links, and `handshake`
authenticates peers. Connections come from the `listener` and the `dialler`. Nodes that cannot connect directly use a
`circuit`, which a third node relays (see `gateway`).
"""
