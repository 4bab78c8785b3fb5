"""What several benchmarks need: models, clients, links, hosts and a reference server."""
