"""An app on another device, with the unmodified SDKs. It prints one JSON line for each line of requests that it reads.

It runs in a mount namespace of its own, in which Avahi resolves ``.local`` names.
"""

import json
import socket
import sys
from itertools import islice

import ollama
import openai

# A device that has lost power sends no reset, so an app needs a timeout to notice.
TIMEOUT_S = 3.0


def stream_openai(url, key, model, messages, tokens):
    """Yield for each chunk the share of the prompt that was cached, which only the last one tells."""
    client = openai.OpenAI(base_url=f"{url}/v1", api_key=key, timeout=TIMEOUT_S, max_retries=0)
    options = {"max_tokens": tokens, "stream": True, "stream_options": {"include_usage": True}}
    for chunk in client.chat.completions.create(model=model, messages=messages, **options):
        yield chunk.usage and chunk.usage.prompt_tokens_details.cached_tokens / chunk.usage.prompt_tokens


def stream_ollama(url, key, model, messages, tokens):
    client = ollama.Client(url, headers={"Authorization": f"Bearer {key}"}, timeout=TIMEOUT_S)
    return (None for _ in client.chat(model, messages, stream=True, options={"num_predict": tokens}))


STREAMS = {"openai": stream_openai, "ollama": stream_ollama}
running = []


def ask(sdk, *request):
    return list(STREAMS[sdk](*request, 4))[-1]


def begin(sdk, *request):
    """Read the start of a long response."""
    stream = STREAMS[sdk](*request, 100_000)
    list(islice(stream, 20))
    running.append(stream)


def finish():
    """Read the rest of that response."""
    list(running.pop())


def resolve(host):
    return sorted({address[4][0] for address in socket.getaddrinfo(host, None, socket.AF_INET)})


if __name__ == "__main__":
    for line in sys.stdin:
        name, *arguments = json.loads(line)
        try:
            outcome = {"result": {each.__name__: each for each in (ask, begin, finish, resolve)}[name](*arguments)}
        except Exception as error:  # noqa: BLE001 - The test decides whether to retry.
            outcome = {"error": repr(error)}
        print(json.dumps(outcome), flush=True)
