"""The HTTP API: the server, its routes and their JSON responses.

Start with `app.py`, which has the route table, and `dispatch.py`, which runs or forwards inference requests. The daemon
builds an `ApiNode` (the node's interface), `Guards` (access control), an `App`, listeners from `listen` and an
`HttpServer`.
"""
