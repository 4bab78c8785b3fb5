"""The HTTP API: server, routes and client-facing documents.

The daemon builds an `ApiNode` (the node's interface), `Guards` (access control), an `App`, listeners from `listen` and an
`HttpServer`.
"""
