"""The project of ``test_django.py``, which runs it in other processes."""

import json
import os

import pymysql

pymysql.install_as_MySQLdb()

DATABASES = json.loads(os.environ["DATABASES"])
INSTALLED_APPS = ["quorumlog.django"]
MIGRATION_MODULES = json.loads(os.environ.get("MIGRATION_MODULES", "{}"))
