"""Other servers' APIs, each a translation to and from OpenAI's chat completions.

The node that the client asks translates. It may forward the result to any entry, also to one that lacks these routes. `request`
and `reply` hold what the dialects share. Only `service` waits and sends.
"""
