"""Tracing with OpenTelemetry, through `connect(tracing=Tracing())`. It needs the package `opentelemetry-api`."""

from collections.abc import Iterator
from contextlib import contextmanager
from typing import final

from ._errors import Error
from ._values import Message

try:
    from opentelemetry import trace
    from opentelemetry.context import Context
    from opentelemetry.trace.propagation.tracecontext import TraceContextTextMapPropagator
except ModuleNotFoundError as error:
    raise ModuleNotFoundError(f"{error}; run `pip install opentelemetry-api`", name=error.name) from None

__all__ = ["Tracing", "context_of"]

_KINDS = {
    "send": trace.SpanKind.PRODUCER,
    "process": trace.SpanKind.CONSUMER,
    "request": trace.SpanKind.CLIENT,
    "serve": trace.SpanKind.SERVER,
}
_OPERATION_TYPES = {"send": "send", "process": "process", "request": "send", "serve": "process"}
_SEQUENCE = "messaging.unibus.message.sequence"
# All SDKs pass on only W3C's trace context, whichever propagator the program has chosen.
_PROPAGATOR = TraceContextTextMapPropagator()


def context_of(message: Message) -> Context:
    """Returns the context in which a message was sent, as the parent or link of a span of your own."""
    return _PROPAGATOR.extract(message.headers, Context())


@final
class Tracing:
    """Makes a bus record spans, and carry their context through messages, jobs and requests."""

    def __init__(self, provider: trace.TracerProvider | None = None) -> None:
        """Uses `provider`, or else the global one."""
        self._tracer = trace.get_tracer("unibus", tracer_provider=provider)

    def _current(self) -> dict[str, str]:
        carrier: dict[str, str] = {}
        _PROPAGATOR.inject(carrier)
        return carrier

    @contextmanager
    def _span(
        self, operation: str, subject: str, message: Message | None, consumer: str | None, id: str | None
    ) -> Iterator[None]:
        attributes: dict[str, str | int] = {
            "messaging.system": "unibus",
            "messaging.destination.name": subject,
            "messaging.operation.name": operation,
            "messaging.operation.type": _OPERATION_TYPES[operation],
        }
        if id is not None:
            attributes["messaging.message.id"] = id
        if message is not None and message.sequence:
            attributes[_SEQUENCE] = message.sequence
        if consumer is not None:
            attributes["messaging.consumer.group.name"] = consumer

        parent = None if message is None else context_of(message)
        span = self._tracer.start_span(f"{operation} {subject}", parent, _KINDS[operation], attributes)
        # The text of an exception may quote an encrypted message, so the span gets only its type.
        with trace.use_span(span, end_on_exit=True, record_exception=False, set_status_on_exception=False):
            try:
                yield
            except BaseException as error:
                self._fail(error.code if isinstance(error, Error) else type(error).__name__)
                raise

    def _fail(self, kind: str) -> None:
        span = trace.get_current_span()
        span.set_attribute("error.type", kind)
        span.set_status(trace.StatusCode.ERROR)

    def _stored(self, sequence: int) -> None:
        if sequence:
            trace.get_current_span().set_attribute(_SEQUENCE, sequence)
