"""The routes that generate text, ``/chain`` and OpenAI's, and the answer that they stream."""
