"""Fills in and submits the admin's forms as a browser does."""

import re
from collections import defaultdict
from html import unescape


def enqueue_form_data(client, address, **typed):
    """Return what a browser sends, which changes line breaks."""
    form = client.get(address).context["form"]
    shown = {each.name: str(each.value()).replace("\n", "\r\n") for each in form}
    return shown | {f"arg_{name}": text for name, text in typed.items()}


def submit_enqueue_form(client, address, **typed):
    """Send the form, and agree if it shows the call first."""
    data = enqueue_form_data(client, address, **typed)
    response = client.post(address, data, follow=True)
    call = response.context.get("call")
    return client.post(address, data | {"seen": call["digest"]}, follow=True) if call else response


def form_data(response):
    """Return what the page's form would send. A name that is repeated gets a list."""
    text = response.content.decode().partition("content-main")[2]
    fields = re.findall(r'<input type="hidden" name="([^"]+)" value="([^"]*)"', text)
    values = defaultdict(list)
    for name, value in fields:
        values[name].append(unescape(value))
    values.pop("csrfmiddlewaretoken", None)
    return {name: each[0] if len(each) == 1 else each for name, each in values.items()}


def confirm_all(client, address, typed=None, **options):
    """Open the page of a bulk operation, and send its form."""
    return client.post(address, form_data(client.get(address)) | (typed or {}), **options)


def initial_form_data(client, address):
    """Return what a browser would send of an untouched form."""
    return {field.name: field.value() for field in client.get(address).context["form"] if field.value()}


def previewed_form_data(client, address, form):
    """Return what a browser would send with the Save button of a form's preview."""
    return form | {
        "_save": unescape(re.search('name="_save" value="(.*?)"', client.post(address, form).text)[1])
    }


def preview_and_save(client, address, form, **options):
    return client.post(address, previewed_form_data(client, address, form), **options)


def ticked_box(response):
    """Return what a browser sends for the box with which a refused form replaces a newer change."""
    return {re.search(r'name="(replace_\w+)"', response.text)[1]: "on"}


def form_on_page(response, action=None):
    """Return the filled-in fields of the page's first POST form, or of the one for an address."""
    pattern = f'<form[^>]* action="{re.escape(action)}"' if action else '<form[^>]* method="post"'
    form = re.search(f"{pattern}.*?</form>", response.text.partition("content-main")[2], re.S)[0]
    fields = re.findall(r'<input type="(?!checkbox)[^>]*?name="([^"]+)"[^>]*? value="([^"]*)"', form)
    return {name: unescape(value) for name, value in fields}
