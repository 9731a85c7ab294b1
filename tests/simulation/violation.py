"""Exception that ends a simulation run when an invariant fails."""

import traceback


class Violation(AssertionError):
    """Failed invariant. `checker` is its name, or the location of an exception in the product."""

    def __init__(self, checker: str, text: str) -> None:
        super().__init__(f"{checker}: {text}")
        self.checker = checker
        self.text = text


def violation_from(error: Exception) -> Violation:
    """Convert an exception raised by the product into a `Violation`."""
    frame = traceback.extract_tb(error.__traceback__)[-1]
    place = "/".join(frame.filename.split("/")[-2:])
    return Violation(f"assertion in {place}:{frame.name}", f"{type(error).__name__}: {error}")
