"""The exceptions. Their class tells whether a write may have taken effect."""

# Rust creates these, so they must have no `__init__`: see src/lib.rs.


class CatenaError(Exception):
    """The base of all errors of the client. Its arguments are a message and a code."""

    @property
    def code(self) -> str:
        """The stable name of the cause, as in the CLI's JSON, such as `timed_out`."""
        return str(self.args[1]) if len(self.args) > 1 else "internal"

    def __str__(self) -> str:
        return str(self.args[0]) if self.args else ""


class UnknownOutcomeError(CatenaError):
    """The write may have happened, or still may. Read before you write again."""


class FailedError(CatenaError):
    """The operation had no effect, and never will."""


class UnavailableError(FailedError):
    """The cluster could not serve the operation in time. A retry is safe, and can succeed."""


class QuotaExceededError(UnavailableError):
    """A prefix is over its quota. A retry can succeed once it has room or a higher limit."""

    @property
    def prefix(self) -> bytes:
        """The prefix of the quota."""
        return bytes(self.args[-1])


class InvalidError(FailedError, ValueError):
    """The request or a setting is invalid, or the stored value does not allow the operation."""


class SecurityError(FailedError):
    """TLS, authentication or authorization failed."""


class PositionLostError(FailedError):
    """A watch cannot continue from its position. Start a new one, and then read the keys."""


class LockTimeoutError(FailedError):
    """The lock was still taken after its timeout."""


class LockLostError(CatenaError):
    """The lock was lost inside its `with` block, so another holder may have run meanwhile."""
