"""A Django project with django-redis and Celery that uses redbolt as the manual describes."""
