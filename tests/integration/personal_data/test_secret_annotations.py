"""A value whose annotation says `Secret` is encrypted or refused, however the annotation is written."""

import random
from importlib import import_module

import pytest

from django_backwave.exceptions import InvalidArguments, MissingEncryptionKey
from django_backwave.models import Job
from django_backwave.testing import run_jobs
from tests.integration.personal_data.support import MARKER, use_keys

pytestmark = pytest.mark.django_db

FOR_TYPE_CHECKERS = (
    "from __future__ import annotations\nimport typing\n"
    "if typing.TYPE_CHECKING:\n    from django_backwave import Secret"
)

IMPORTS = {
    "evaluated": "from django_backwave import Secret",
    "postponed": "from __future__ import annotations\nfrom django_backwave import Secret",
    "for type checkers": FOR_TYPE_CHECKERS,
}

CLASSES = """
from collections import OrderedDict, deque
from dataclasses import dataclass
from datetime import date
from typing import *
from uuid import uuid4
import typing_extensions
from django.utils.translation import gettext_lazy

@dataclass(frozen=True, slots=True)
class Login:
    user: str
    password: Secret

@dataclass(frozen=True)
class AdminLogin(Login): ...

@dataclass
class Box[T]:
    content: T

@dataclass
class SecretBox(Box["Secret"]): ...

class Pair(NamedTuple):
    user: str
    password: Secret

class Options(TypedDict):
    user: str
    password: NotRequired[Secret]

class MoreOptions(Options): ...

@dataclass
class Chain[T]:
    content: T
    next: Self | None = None

@dataclass
class Node:
    parent: Self | None = None

@dataclass
class Folder(Node):
    name: str = ""

@dataclass
class Vault(Node):
    password: Secret | None = None

@dataclass
class Drawer[T](Node):
    content: T | None = None

@dataclass
class SecretChain(Chain["Secret"]): ...

@dataclass
class Row[*Ts, T]:
    cells: tuple[*Ts]
    last: T

class ByName[V](dict[str, V]): ...

class Headers(typing_extensions.TypedDict, extra_items="Secret"):
    user: str

class MoreHeaders(Headers): ...

type Cells[*Ts] = tuple[int, *Ts]
Json = Union[str, list["Json"], Dict[str, "Json"]]
type Token = Secret
type Tree = Secret | list[Tree]
type Many[T] = list[T]
Bounded = TypeVar("Bounded", bound="Secret")
ApiKey = NewType("ApiKey", "Secret")
"""

#: Parameters and a call, in which S is the secret. The string "open" must stay readable.
ENCRYPTED = [
    ("a: str, b: Secret", "'open', S"),
    ("a: str, *, b: Secret", "b=S, a='open'"),
    ("a: str, /, **b: Secret", "'open', a=S"),
    ("a: str, *b: Secret", "'open', S, S"),
    ("*a: *tuple[str, Secret]", "'open', S"),
    ("*a: Unpack[tuple[str, Secret]]", "'open', S"),
    ("**a: Unpack[Options]", "user='open', password=S"),
    ("a: 'Secret'", "S"),
    ("a: str | Secret", "S"),
    ("a: list[Optional[Secret]]", "[S, None]"),
    ("a: list[Secret | int | date]", "[S, 1, date.today()]"),
    ("a: list[str] | list[Secret]", "[S]"),
    ("a: Annotated[Secret, 'help']", "S"),
    ("a: Sequence[Secret]", "deque([S])"),
    ("a: deque[Secret]", "[S]"),
    ("a: tuple[str, Secret]", "('open', S)"),
    ("a: tuple[str, Secret]", "(S,)"),
    ("a: tuple[Secret, ...]", "(S, S)"),
    ("a: OrderedDict[str, List[Secret]]", "OrderedDict(open=[S])"),
    ("a: MoreOptions", "{'user': 'open', 'password': S}"),
    ("a: Login", "Login('open', S)"),
    ("a: list[AdminLogin]", "[AdminLogin('open', S)]"),
    ("a: Box[Secret], b: Box[str]", "Box(S), Box('open')"),
    ("a: Box[Box[frozenset[Secret]]]", "Box(Box(frozenset([S])))"),
    ("a: SecretBox", "SecretBox(S)"),
    ("a: Pair", "Pair('open', S)"),
    ("a: Pair", "['open', S]"),
    ("a", "[Pair('open', S)]"),
    ("a: Token, b: ApiKey, c: Bounded", "S, S, S"),
    ("a: Many[Secret], b: Many[str]", "[S], ['open']"),
    ("a: Json, b: Secret", "['open'], S"),
    ("a: tuple[str, *tuple[Secret, ...]]", "('ana', S, S)"),
    ("a: Container[Secret]", "[S]"),
    ("a: Chain[Secret]", "Chain(S, Chain(S))"),
    ("a: SecretChain", "SecretChain(S, SecretChain(S))"),
    ("a: Vault", "Vault(Vault(None, S), S)"),
    ("a: Vault, b: Node", "Vault(Node(), S), Node()"),
    ("a: Vault, b: Folder", "Vault(Folder(Vault(None, S), 'open'), S), Folder()"),
    ("a: Drawer[Secret]", "Drawer(Drawer(None, S), S)"),
    ("a: Row[str, Secret, str]", "Row(('open', S), 'open')"),
    ("a: Row[str, str, Secret]", "Row(('open', 'open'), S)"),
    ("a: Cells[str, Secret]", "(1, 'open', S)"),
    ("a: ByName[Secret]", "ByName(key=S)"),
    ("a: Headers", "{'user': 'open', 'token': S}"),
    ("**a: Unpack[MoreHeaders]", "user='open', token=S"),
    ("a: Tree", "[" * 30 + "S" + "]" * 30),
]

REFUSED = [
    ("a: Secret", "S.encode()"),
    ("a: Secret | None", "123456"),
    ("a: Secret", "uuid4()"),
    ("a: Secret", "gettext_lazy(S)"),
    ("a: Secret | str", "[S]"),
    ("a: list[Secret]", "S"),
    ("a: set[Secret]", "{S}"),
    ("a: Iterable[Secret]", "{S: 1}"),
    ("a: Iterable[Secret]", "{1: S}.values()"),
    ("a: dict[Secret, int]", "{S: 1}"),
    ("a: ByName[Secret]", "ByName(key=S.encode())"),
    ("a: Login", "{'user': 'ana', 'password': S}"),
    ("a: Login", "Login('ana', S.encode())"),
    ("a: 'Missing[Secret]'", "[S]"),
    ("a: Secret, b", "S, range(10**12)"),
]


@pytest.fixture
def define(write_module):
    """A function that defines a handler and a call of it, and returns a function that enqueues that call."""

    def define(header, parameters, call):
        source = (
            f"{header}\nfrom django_backwave import job\nS = {MARKER!r}\n"
            f"@job\ndef handler({parameters}):\n    return repr(locals())\n"
            f"def enqueue():\n    return handler.enqueue({call})\n"
        )
        return import_module(write_module(source)).enqueue

    return define


def assert_only_secrets_are_encrypted(result, call):
    run_jobs()
    row = Job.objects.get(pk=result.id)
    assert MARKER not in f"{row.payload} {row.output}"
    assert "Secret(…)" in row.output
    assert str(row.payload).count("'open'") == row.output.count("'open'") == call.count("open")


@pytest.mark.parametrize("style", IMPORTS)
@pytest.mark.parametrize(("parameters", "call"), ENCRYPTED)
def test_annotated_string_is_encrypted_and_its_neighbours_are_not(define, style, parameters, call):
    assert_only_secrets_are_encrypted(define(IMPORTS[style] + CLASSES, parameters, call)(), call)


@pytest.mark.parametrize(("parameters", "call"), REFUSED)
def test_value_that_cannot_be_encrypted_is_refused_without_showing_it(define, parameters, call):
    with pytest.raises(InvalidArguments, match=r"args\[\d\]") as refusal:
        define(IMPORTS["evaluated"] + CLASSES, parameters, call)()

    assert MARKER not in str(refusal.value)
    assert not Job.objects.exists()


@pytest.mark.parametrize("seed", range(30))
def test_secret_in_randomly_nested_containers_is_encrypted(define, seed):
    layers = [
        ("list[%s]", "[%s]"),
        ("Many[%s]", "[%s]"),
        ("Box[%s]", "Box(%s)"),
        ("tuple[str, %s]", "('open', %s)"),
        ("Mapping[str, %s]", "{'key': %s}"),
        ("Union[int, %s, None]", "%s"),
        ("Annotated[%s, 1]", "%s"),
    ]
    chance, annotation, call = random.Random(seed), "Secret", "S"
    for around_annotation, around_call in chance.choices(layers, k=6):
        annotation, call = around_annotation % annotation, around_call % call
    header = chance.choice(list(IMPORTS.values())) + CLASSES

    assert_only_secrets_are_encrypted(define(header, f"a: {annotation}", call)(), call)


def test_unvalidated_pydantic_fields_and_private_attributes_are_encrypted(define):
    header = (
        "import pydantic\nfrom django_backwave import Secret\n"
        "class Login(pydantic.BaseModel, arbitrary_types_allowed=True):\n"
        f"    user: str\n    password: Secret\n    _pin: Secret = {MARKER!r}"
    )
    call = "Login.model_construct(user='open', password=S)"

    assert_only_secrets_are_encrypted(define(header, "a: Login", call)(), call)


@pytest.mark.parametrize(("parameters", "call"), ENCRYPTED)
def test_process_without_keys_refuses_a_secret_that_only_type_checkers_import(
    define, settings, parameters, call
):
    use_keys(settings)
    enqueue = define(FOR_TYPE_CHECKERS + CLASSES, parameters, call)

    with pytest.raises(MissingEncryptionKey) as refusal:
        enqueue()

    assert MARKER not in str(refusal.value)


def test_class_defined_after_the_handlers_first_enqueue_is_recognized(write_module):
    source = """
        from typing import TypedDict
        from django_backwave import Secret, job
        @job
        def handler(options: "Options | None"):
            return repr(options)
        handler.enqueue(None)
        class Options(TypedDict):
            password: Secret
    """
    handler = import_module(write_module(source)).handler

    assert_only_secrets_are_encrypted(handler.enqueue({"password": MARKER}), "S")
