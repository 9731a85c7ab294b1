"""An import guard that raises `ImportError` if an application module shadows `broker`.

Every module that a setting, entry point or application can load directly imports this one before
importing from `broker`. Otherwise the error would be an unhelpful "No module named
'broker.client'".
"""

from kombu_transport.name_collision import check_name_collision

check_name_collision()
