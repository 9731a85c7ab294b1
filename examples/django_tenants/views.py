"""Views that send tasks as usual. They need no changes to use fairness keys."""

from django.http import HttpResponse
from django.urls import path

from examples.django_tenants.tasks import send_mail, send_newsletter


def newsletter(request):
    send_newsletter.delay(200)
    return HttpResponse("the newsletter is on its way")


def reset_password(request):
    send_mail.delay("Ada")
    return HttpResponse("the mail is on its way")


urlpatterns = [path("newsletter", newsletter), path("reset-password", reset_password)]
