"""Importing this module raises `ImportError` if an application module hides `broker`.

Each module that a setting, an entry point or an application names imports it before anything from
`broker`. Otherwise the error would be "No module named 'broker.client'", which names no cause.
"""

from kombu_transport.name_collision import check_name_collision

check_name_collision()
