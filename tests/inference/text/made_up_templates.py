"""Small chat templates: some in the notations of known families, and some in notations that no model has."""

import functools

from meshd.inference.text.worker.template import ChatTemplate

MINIMAX_TAG = "]<]minimax[>["
_SHORT = {
    "$name": "{{ c.function.name }}",
    "$json": "{{ c.function.arguments | tojson }}",
    "$key": "{{ k }}",
    "$raw": "{{ v if v is string else v | tojson }}",
    "$value": "{{ v | tojson }}",
    "$text": "{{ m.content }}",
    "$thought": "{{ m.reasoning_content }}",
    "\n": "{{ '\\n' }}",
    "§": MINIMAX_TAG,
    "¦": "\uff5cDSML\uff5c",
}
_ELEMENTS = (
    "{% macro xml(v) %}{% if v is mapping %}{% for k, x in v.items() %}§<$key>{{ xml(x) }}§</$key>{% endfor %}"
    "{% elif v is iterable and v is not string %}{% for x in v %}§<item>{{ xml(x) }}§</item>{% endfor %}"
    "{% else %}$raw{% endif %}{% endmacro %}{{ xml(c.function.arguments) }}"
)
_OBJECT = '{"name": "$name", "arguments": $json}'


def _loop(over, body, joint):
    return "{% for " + over + " %}" + body + "{% if not loop.last %}" + joint + "{% endif %}{% endfor %}"


def _each(body, joint=""):
    return _loop("k, v in c.function.arguments.items()", body, joint)


def template(call, around=("", ""), joint="", *, text="$text", thought="", end=""):
    """Return a template that writes each ``call`` so. `_SHORT` has the placeholders."""
    source = (
        "{% if tools %}{{ tools | tojson }}{% endif %}{% for m in messages %}<|im_start|>{{ m.role }}\n"
        "{% if m.role != 'assistant' %}$text{% else %}"
        f"{{% if m.reasoning_content %}}{thought}{{% endif %}}{{% if m.content %}}{text}{{% endif %}}"
        f"{{% if m.tool_calls %}}{around[0]}{_loop('c in m.tool_calls', call, joint)}{around[1]}{{% endif %}}{end}"
        "{% endif %}<|im_end|>\n{% endfor %}{% if add_generation_prompt %}<|im_start|>assistant\n{% endif %}"
    )
    for short, long in _SHORT.items():
        source = source.replace(short, long)
    return source.replace("{{{", "{{ '{' }}{{").replace("{{%", "{{ '{' }}{%")


TEMPLATES = {
    "nemo": template("{{ raise_exception('id') if c.id | length != 9 }}" + _OBJECT, ("[TOOL_CALLS][", "]"), ", "),
    "glm": template("<tool_call>$name" + _each("<arg_key>$key</arg_key><arg_value>$raw</arg_value>") + "</tool_call>"),
    "mimo": template(
        "<tool_call><function=$name>" + _each("<parameter=$key>$raw</parameter>") + "</function></tool_call>"
    ),
    "mimo-on-lines": template(
        "<tool_call>\n<function=$name>\n" + _each("<parameter=$key>$raw</parameter>\n") + "</function>\n</tool_call>"
    ),
    "dsml": template(
        '<¦invoke name="$name">\n'
        + _each('<¦parameter name="$key" string="{{ (v is string) | tojson }}">$raw</¦parameter>\n')
        + "</¦invoke>\n",
        ("<¦function_calls>\n", "</¦function_calls>"),
    ),
    "lfm": template("$name(" + _each("$key=$value", ", ") + ")", ("<|tool_call_start|>[", "]<|tool_call_end|>"), ", "),
    "command-r": template('{"tool_name": "$name", "parameters": $json}', ("\nAction:\n```json\n[\n", "\n]```"), ",\n"),
    "command-r7b": template(
        '{"tool_call_id": "{{ loop.index0 }}", "tool_name": "$name", "parameters": $json}',
        ("<|START_ACTION|>[\n", "\n]<|END_ACTION|>"),
        ",\n",
        text="<|START_RESPONSE|>$text<|END_RESPONSE|>",
    ),
    "kimi-k3": template(
        '<|open|>call tool="$name" index="{{ loop.index }}"<|sep|>'
        + _each(
            '<|open|>argument key="$key" type="{{ "string" if v is string else "any" }}"<|sep|>'
            "$raw<|close|>argument<|sep|>"
        )
        + "<|close|>call<|sep|>",
        ("<|open|>tools<|sep|>", "<|close|>tools<|sep|>"),
        text="<|open|>response<|sep|>$text<|close|>response<|sep|>",
        end="<|close|>message<|sep|>",
    ),
    "minimax-m1": template(_OBJECT + "\n", ("<tool_calls>\n", "</tool_calls>")),
    "minimax-m2": template(
        '<invoke name="$name">\n' + _each('<parameter name="$key">$raw</parameter>\n') + "</invoke>\n",
        ("<minimax:tool_call>\n", "</minimax:tool_call>"),
    ),
    "minimax-m3": template(f'§<invoke name="$name">{_ELEMENTS}§</invoke>\n', ("§<tool_call>\n", "§</tool_call>")),
    "control-tokens": template(
        "<|do|>$name<|with|>$json<|done|>", thought="<|hm|>$thought<|done|>", text="<|say|>$text<|done|>"
    ),
    "other-keys": template('<tool_call>\n{"name": "$name", "input": $json}\n</tool_call>', joint="\n"),
    "name-last": template('⟦{"with": $json, "use": "$name"}⟧', thought="◁muse▷$thought◁/muse▷"),
    "wrapped": template("{{ c | tojson }}", ("<calls>[", "]</calls>"), ", ", thought="<plan>\n$thought\n</plan>\n"),
    "json-in-a-string": template('<c>{"name": "$name", "arguments": {{ c.function.arguments | tojson | tojson }}}</c>'),
    "objects-in-tags": template(f'<call n="{{{{ loop.index }}}}">{_OBJECT}</call>', ("<calls>", "</calls>")),
    "bare-list": template(_OBJECT, ("[", "]"), ", "),
    "bare-objects": template(_OBJECT, joint="\n"),
    "fenced": template(f"\n```tool\n{_OBJECT}\n```"),
    "fenced-arguments": template(
        "<use>$name\n```json\n$json\n```</use>", ("<uses>", "</uses>"), "\n", text="<answer>$text</answer>"
    ),
    "words": template("\nAction: $name\nAction Input: $json", thought="Thought: $thought\nAnswer: "),
    "flowers": template("✿NAME✿: $name\n✿ARGS✿: $json\n", thought="[[why]]$thought[[so]]"),
    "two-tags": template("<call><id>{{ c.id }}</id><name>$name</name><args>$json</args></call>", joint="\n"),
    "id-last": template("[CALL]$name[WITH]$json[ID]{{ c.id }}[/CALL]"),
    "name-twice": template("<use:$name>$json</use:$name>"),
    "json-in-brackets": template("@@call $name($json)@@", joint="\n"),
    "no-empty-arguments": template("<c>$name{% if c.function.arguments %}<a>$json</a>{% endif %}</c>"),
    "printed-dict": template('<tool_call>\n{"name": "$name", "arguments": {{ c.function.arguments }}}\n</tool_call>'),
    "python": template("$name(" + _each("$key=$value", ", ") + ")", ("[", "]"), ", "),
    "python-lines": template("$name(" + _each("$key=$value", ", ") + ")", ("<calls>", "</calls>"), "\n"),
    "own-quotes": template(
        "<go>call:$name{" + _each("$key:{{ '<q>' + v + '<q>' if v is string else v | tojson }}", ",") + "}<gone>"
    ),
    "json-values": template('<f n="$name"><all>' + _each('<a n="$key">$value</a>', ",") + "</all></f>"),
    "entities": template(
        '<f n="$name">' + _each('<a n="$key">{{ (v if v is string else v | tojson) | e }}</a>') + "</f>"
    ),
    "keys-as-tags": template("<use>\n<$name>\n" + _each("<$key>$raw</$key>\n") + "</$name>\n</use>"),
    "lines": template("\n@tool $name\n" + _each("$key: $value\n") + "@end"),
    "attributes": template('<call name="$name"' + _each(' $key="{{ (v if v is string else v | tojson) | e }}"') + "/>"),
    "semicolons": template("<|c|>$name|" + _each("$key=$value", ";") + "<|e|>"),
    "indented": template("```call\nname: $name\nargs:\n" + _each("  $key: $value\n") + "```\n"),
    "no-closing-tags": template("<|f|>$name" + _each("<|k|>$key<|v|>$raw") + "<|x|>"),
    "square-tags": template("[[call $name]]\n" + _each("[[arg $key]]$raw[[/arg]]\n") + "[[/call]]", joint="\n"),
    "double-angles": template(
        "<<call:$name>>" + _each("<<arg:$key>>$raw<</arg>>") + "<</call>>", thought="<<hm>>$thought<</hm>>"
    ),
}


@functools.cache
def learned(name):
    """Return the format that is learned from one of `TEMPLATES`."""
    return ChatTemplate(TEMPLATES[name], {}).notation.tools
