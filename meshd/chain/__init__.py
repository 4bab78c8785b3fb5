"""Pipeline-parallel inference with failover: an entry node owns a request, and hops compute its layers.

A hop is one pipeline stage of a request. A row is the input or hidden state of one token, and a step is a message that
carries rows along the route. The API, not this package, turns tokens into text.

Start with `request.py`, the interface to the API. Then read the two pure state machines, `entry/session.py` and
`relay/hop.py`; `entry/entry.py` and `relay/relay.py` do their I/O with trio. `streams.py` carries messages between
nodes, and `service.py` assembles the parts for the daemon. `entry/route_choice.py` picks a request's first route from
the candidates that `routing` supplies.
"""
