"""The node that owns a request: it chooses the route, sends the steps and receives the tokens."""
