"""An import guard that raises `ImportError` if an application module shadows `broker`.

If a module can be loaded directly, by a setting, an entry point or an application, it imports this
guard before it imports from `broker`. Otherwise the error would be an unhelpful "No module named
'broker.client'".
"""

from kombu_transport.name_collision import check_name_collision

check_name_collision()
