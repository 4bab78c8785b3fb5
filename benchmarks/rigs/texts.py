"""Texts in several scripts, for embeddings. The sentences were written by a model for this purpose."""

import random

_KOREAN = "강은 산에서 시작하여 바다로 흐릅니다."
_HINDI = "नदी पहाड़ों से निकलकर समुद्र में मिलती है।"
_SENTENCES = (
    "The river rises in the mountains and reaches the sea after 900 km.",
    "Preheat the oven to 180 °C, and don't open it for twenty minutes!",
    "def area(r):\n\treturn 3.14159 * r ** 2  # of a circle",
    "Die Straßenbahn fährt über die Brücke zum Hauptbahnhof.",
    "Où se trouve la bibliothèque ? Elle est fermée le dimanche.",
    "İstanbul'da bugün hava yağmurlu ve rüzgârlı.",  # noqa: RUF001
    "Người nông dân trồng lúa bên bờ sông.",
    "Река замерзает в ноябре и вскрывается в апреле.",
    "Ο δρόμος προς το λιμάνι είναι κλειστός.",  # noqa: RUF001
    "这条河从山里流向大海，两岸都是稻田。",  # noqa: RUF001
    "電車が遅れたので、ｶﾌｪでコーヒーを飲みました。",
    _KOREAN,
    "ينبع النهر من الجبال ويصب في البحر.",
    "הנהר זורם מההרים אל הים.",
    _HINDI,
    "แม่น้ำไหลจากภูเขาลงสู่ทะเล",
    "  Launch 🚀 at 09:30 — see https://example.org/a?b=1\u00a0for ﬁgures.\r\n",
)


def texts(count, *, long=True, for_llama_server=False):
    """Most have one to four sentences. With ``long``, every fiftieth is longer than small models read.

    llama.cpp drops letters of Korean and Hindi, so a comparison with its server has none of these.
    """
    rng = random.Random(0)
    sentences = [each for each in _SENTENCES if not (for_llama_server and each in (_KOREAN, _HINDI))]
    return [
        f"{' '.join(rng.choices(sentences, k=30 if long and number % 50 == 49 else rng.randint(1, 4)))} {number}"
        for number in range(count)
    ]
