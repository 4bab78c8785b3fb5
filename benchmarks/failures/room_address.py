"""Times how soon an app on another device is served again after the node behind the room's name fails. Needs root.

Three nodes with the synthetic model run in network namespaces. The app's host resolves the name with Avahi and nss-mdns,
and uses the unmodified OpenAI or Ollama SDK with a timeout of 3 s. During a response to a prompt of 1,900 tokens, the
node is killed, or loses power and so sends no reset. ``retry_s`` lasts from then until the app has noticed and has got a
new response. ``cached`` is the share of the prompt that the retry reuses,
which only OpenAI's API reports.

    ROOM_ADDRESS_ROUNDS   3
"""

import os
import time
from itertools import product

from benchmarks import Recorder
from tests.room.address_lan import Lan

ROUNDS = int(os.environ.get("ROOM_ADDRESS_ROUNDS", "3"))
HOSTS = (0, 1, 2)


def retried(lan, url, sdk, *, power):
    lan.admitted(*HOSTS)
    responder = lan.settled(url, HOSTS)
    lan.begin(sdk, url, *HOSTS)
    began = time.monotonic()
    with lan.failed(responder, power=power):
        cached = lan.retry(sdk, url)
        return {"retry_s": time.monotonic() - began, "cached": cached}


def run() -> None:
    recorder = Recorder("room_address")
    for flags in ((), ("--tls", "auto")):
        with Lan(len(HOSTS)) as lan:
            for host in HOSTS:
                lan.add(host, *flags)
            url = lan.url(*HOSTS)
            for sdk, power, _ in product(("openai", "ollama"), (True, False), range(ROUNDS)):
                fault = "kill" if power else "power cut"
                recorder.row(https=bool(flags), sdk=sdk, fault=fault, **retried(lan, url, sdk, power=power))


if __name__ == "__main__":
    run()
