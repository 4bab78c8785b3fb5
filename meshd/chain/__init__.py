"""Runs a request across devices, with failover: an entry owns the request, and hops compute its layer ranges.

`session` (for the entry) and `hop` (for one range) are pure cores. `entry` and `relay` are their trio shells. `streams` carries
messages between nodes, `service` composes the parts for the daemon, and `request` is the contract with the API. `route_choice`
picks a request's first route from the candidates that `routing` supplies. The API turns tokens into text.
"""
