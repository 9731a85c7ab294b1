"""The views send tasks as usual, and know nothing of keys."""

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
