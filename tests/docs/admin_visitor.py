"""Visits the admin of the tutorial's project through Django's test client, in a process of its own.

Each argument is the text of a link to follow or of a button to press. It prints the text of the last page.
"""

import html
import re
import sys

import django
from django.contrib.auth import get_user_model
from django.test import Client
from django.utils.html import strip_tags


def visible_text(markup: str) -> str:
    return " ".join(html.unescape(strip_tags(markup.replace("<", " <"))).split())


def click_by_label(client: Client, page: str, label: str) -> str:
    """Return the page behind the first form, link or row of a list that has this label."""
    for action, form in re.findall(r'<form method="post" action="([^"]+)">(.*?)</form>', page, re.DOTALL):
        if any(visible_text(each).startswith(label) for each in re.findall(r"<button.*?</button>", form)):
            hidden = dict(re.findall(r'type="hidden" name="(\w+)" value="([^"]*)"', form))
            return client.post(html.unescape(action), hidden, follow=True).content.decode()
    links = [each for each in re.findall(r"<a .*?</a>", page, re.DOTALL) if visible_text(each) == label]
    rows = [each for each in re.findall(r"<tr.*?</tr>", page, re.DOTALL) if label in visible_text(each)]
    found = re.search(r'href="(/[^"]+)"', "".join(links + rows))
    assert found, f"Nothing is called {label!r}: {visible_text(page)}"
    return client.get(html.unescape(found[1]), follow=True).content.decode()


def main() -> None:
    django.setup()
    client = Client(headers={"host": "127.0.0.1"})
    client.force_login(get_user_model().objects.get())
    page = client.get("/admin/").content.decode()
    for label in sys.argv[1:]:
        page = click_by_label(client, page, label)
    sys.stdout.write(visible_text(page))


if __name__ == "__main__":
    main()
