"""The Anthropic, Ollama and OpenAI Responses APIs, each translated to and from OpenAI's chat completions.

The node that receives a request translates it, so the result can be forwarded to any entry node, even one without these
routes. Start with `service.py`, the only module that does I/O. `request.py` and `reply.py` contain the shared helpers.
"""
