"""A tag for the admin's own templates that turns the job ids in ``why()`` messages into links."""

import re

from django import template
from django.utils.html import format_html_join
from django.utils.safestring import SafeString

from django_backwave.reasons import Reason

register = template.Library()


@register.simple_tag(takes_context=True)
def with_links(context: template.RequestContext, text: str, reason: Reason) -> SafeString:
    """Render a ``why()`` message, with each job id in it as a link, if that job still exists."""
    # Imported here, because Django also loads this module in projects without the admin.
    from django_backwave.admin.common.display import localize_timestamps
    from django_backwave.admin.common.links import admin_url, link_or_text

    request = context.request
    is_gone = (
        reason.code == "after-lost" or reason.values.get("pruned") or reason.values.get("state", "") is None
    )
    ids = {reason.values.get("child"), None if is_gone else reason.values.get("job")}
    if not request.user.has_perm("django_backwave.view_job"):
        ids = set()
    parts = re.split(r"([0-9a-f]{8}(?:-[0-9a-f]{4}){3}-[0-9a-f]{12})", localize_timestamps(text))
    urls = (admin_url("job_change", part, site=request.current_app) if part in ids else "" for part in parts)
    return format_html_join(
        "", "{}", ((link_or_text(url, part),) for url, part in zip(urls, parts, strict=True))
    )
