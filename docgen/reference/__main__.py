"""`make docs`: regenerate the reference pages, the alerting rules and the Grafana dashboard."""

from docgen.reference.alerts import FILES
from docgen.reference.pages import FOLDER, NUMBERS, PAGES, numbers

FOLDER.mkdir(exist_ok=True)
for name, page in PAGES.items():
    (FOLDER / name).write_text(page())
NUMBERS.write_text(numbers())
for path, text in FILES.items():
    path.write_text(text())
