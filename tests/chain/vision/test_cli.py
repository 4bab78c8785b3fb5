"""Which files a typed question names, and which form of a model is taken for them."""

import base64

import pytest

from meshd.cli import run
from meshd.cli.chat.images import with_images
from meshd.cli.models import run_model
from meshd.errors import LocalError
from tests.cli.resources import resources


def sees():
    return True


@pytest.fixture(autouse=True)
def files(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a.jpg", "my cat.PNG", "a.jpg.txt"):
        (tmp_path / name).write_text(name)


@pytest.mark.parametrize(
    ("typed", "names", "text"),
    [
        ("What is this? ./a.jpg", ["a.jpg"], "What is this?"),
        ("What is in a.jpg?", ["a.jpg"], "What is in?"),
        ("Compare ./a.jpg and './my cat.PNG' please.", ["a.jpg", "my cat.PNG"], "Compare and please."),
        (r"./my\ cat.PNG Who?", ["my cat.PNG"], "Who?"),
        ("Describe my cat.PNG.", ["my cat.PNG"], "Describe."),
    ],
)
def test_the_files_are_sent_before_the_rest_of_the_text(typed, names, text):
    *pictures, said = with_images(typed, sees)
    assert [base64.b64decode(each["image_url"]["url"].partition(",")[2]).decode() for each in pictures] == names
    assert said == {"type": "text", "text": text}


def test_other_names_and_piped_text_stay_text(capsys):
    said = with_images("Is b.jpg in a.jpg.txt?", sees, before="See ./a.jpg")
    assert said == "See ./a.jpg\n\nIs b.jpg in a.jpg.txt?"
    assert capsys.readouterr().err == ""
    assert with_images("What is ./b.jpg", sees) == "What is ./b.jpg"
    assert "there is no file ./b.jpg" in capsys.readouterr().err


def test_a_model_that_reads_only_text_gets_the_question_as_it_was_typed(capsys):
    assert with_images("How do I rename a.jpg?", lambda: False) == "How do I rename a.jpg?"
    assert "only the file name of a.jpg" in capsys.readouterr().err


@pytest.mark.parametrize(
    ("ending", "engines", "taken"),
    [("", {"llama", "torch"}, ":Q8_0"), ("", {"torch"}, ""), ("@int8", {"llama", "torch"}, "")],
)
def test_the_checkpoint_of_a_listed_model_is_run_in_the_form_that_sees(ending, engines, taken, monkeypatch):
    name, pulled = "HuggingFaceTB/SmolVLM-256M-Instruct", []

    def fetch(wanted, *_, **__):
        pulled.append(wanted)
        raise LocalError("no hub")

    monkeypatch.setenv("MESHD_URL", "")
    monkeypatch.setattr("sys.stdin", None)
    monkeypatch.setattr(run_model.pull, "fetch", fetch)
    monkeypatch.setattr(run_model.Launch, "resources", lambda *_: resources(engines, 1000))
    assert run(["run", name + ending, "What is this? a.jpg", "--state-dir", "state"]) == 1
    assert pulled == [name + taken]
