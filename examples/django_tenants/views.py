"""Views that send tasks as usual. They need no changes to use fairness keys."""

from celery.schedules import crontab
from django.db import transaction
from django.http import HttpResponse
from django.urls import path

from examples.django_tenants.models import Order
from examples.django_tenants.tasks import (
    app,
    send_mail,
    send_newsletter,
    send_receipt,
    send_report,
    tenant,
    update_sales,
)
from raftmq import schedules
from raftmq.aio import send

IN_STOCK = {"tea", "coffee", "cocoa"}


def reply(text):
    return HttpResponse(text, content_type="text/plain; charset=utf-8")


def newsletter(request):
    send_newsletter.delay(200)
    return reply("the newsletter is on its way")


def reset_password(request):
    send_mail.delay("Ada")
    return reply("the mail is on its way")


@transaction.atomic
def place_order(request):
    order = Order.objects.create(shop=tenant.get(), article=request.POST["article"])
    # The outbox saves both tasks with the order, so neither a crash nor an outage loses them.
    send_receipt.delay_on_commit(order.shop, order.pk)
    update_sales.delay_on_commit(order.shop)
    if order.article not in IN_STOCK:
        transaction.set_rollback(True)
        return reply(f"{order.article} is sold out")
    return reply(f"ordered {order.article}")


def schedule_report(request):
    shop, schedule = str(tenant.get()), schedules(app)
    name = f"report-{shop}"
    # The scheduler sends the task outside any request, so the entry needs its own fairness key.
    report = send_report.s(shop).set(headers={"x-key": shop})
    schedule.set(name, crontab(hour=7, minute=0), report, timezone=request.POST["timezone"])
    schedule.run(name)
    entry = schedule.get(name)
    return reply(f"the next report is due at {entry and entry.next_run}")


async def contact(request):
    result = await send(send_mail.s("support"))
    return reply(await result)


urlpatterns = [
    path("contact", contact),
    path("newsletter", newsletter),
    path("reset-password", reset_password),
    path("orders", place_order),
    path("report", schedule_report),
]
