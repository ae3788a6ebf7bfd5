"""The handlers of the kept databases. Stored rows name them, so keep their names and parameters."""

from datetime import date
from decimal import Decimal

from django.contrib.auth.models import Group

import django_backwave
from django_backwave import GiveUp, job
from django_backwave.base import tenants


@job(takes_context=True)
def step(context, label, fail=0):
    """Fail so many times, then return the label."""
    context.progress(1, 2, "half")
    with context.once("mail") as mark:
        mark.result = mark.result or context.attempt
    if context.failures < fail:
        raise OSError("no answer")
    return label


@job
def refuse(label):
    raise GiveUp("no use")


@job(limit=django_backwave.Limit("kept-crm", at_once=1, starts=1, per=60, each="tenant:{tenant}"))
def call(label, tenant):
    return label


@job
def alarm(job_id):
    return "alarm"


@job(on_dead_letter=alarm)
def refuse_loudly(label):
    raise GiveUp("no use")


@job(takes_context=True, steps=["charge", "approved", "paid"])
def process(context, label):
    context.step("charge", str, label)
    return context.receive("approved", timeout=1800)


@job(queue_name="billing", key="invoice:{number}", unique_for="unless_failed")
def invoice(label, number, *, works=True):
    if not works:
        raise GiveUp("no use")
    return label


@job(queue_name="billing", key="bill:{payer}")
def bill(label, payer):
    return label


@job(queue_name="billing", takes_context=True, steps=["price", "yes", "no", "filed"], types=[Decimal])
def quote(context, label):
    price = context.step("price", Decimal, "1.50")
    answer, by = context.receive_any("yes", "no", timeout=1800)
    context.receive("filed", timeout=1800)
    return [repr(price), answer, by]


@job(queue_name="reports", key="report:{day}")
def report(label, day):
    return repr(day)


# The story gives it `keep=0`. Here that would change the prunes of all other tests.
@job(queue_name="search", key="reset:{user}")
def reset(label, user):
    return label


@job(queue_name="search", key="index:{product}", on_conflict="replace", unique_for="pending")
def index(label, product, *, works=True):
    if not works:
        raise OSError("no answer")
    return label


@job(queue_name="loops", takes_context=True, steps=["greet"])
def greet_teams(context, label):
    def greet(team):
        if team.name == "team without an address":
            raise GiveUp("no use")
        step.using(queue_name="loops").enqueue(f"greeting for {team.name}")

    teams = Group.objects.filter(name__startswith="team ")
    return context.each("greet", teams, greet, atomic=True, batch_size=2)


# The token has no annotation, because all other tests would then need an encryption key.
@job(queue_name="accounts")
def log_in(label, token):
    return token.reveal()


@job(queue_name="pages")
def scrape(label):
    return "NUL \0 and half an emoji \ud83c"


@job(queue_name="pages", takes_context=True, steps=["parts"])
def gather(context, label):
    def enqueue_parts():
        return [
            step.using(queue_name="held").enqueue("unfinished part"),
            step.using(queue_name="pages").enqueue("finished part"),
        ]

    return [part.output for part in context.wait_for("parts", enqueue_parts)]


@job(queue_name="tenants")
def report_tenant(label):
    return tenants.current()


@job(queue_name="vouchers", takes_context=True, steps=["redeem"])
def redeem_vouchers(context, label):
    # Projects without tests.app import this module too.
    from tests.app.models import Voucher

    def redeem(vouchers):
        notes = [voucher.note for voucher in vouchers]
        once_per_list = step.using(queue_name="redeemed", key=context.idempotency_key())
        once_per_list.enqueue(" and ".join(notes))
        if "forged voucher" in notes:
            raise GiveUp("no use")

    return context.each_batch("redeem", Voucher.objects.all(), redeem, batch_size=2)


@job(queue_name="prices", takes_context=True, steps=["prices", "published"])
def publish_prices(context, label):
    prices = context.step("prices", lambda: {7: (Decimal("9.90"), date(2026, 3, 1))})
    return repr([prices, context.receive("published", timeout=1800)])
