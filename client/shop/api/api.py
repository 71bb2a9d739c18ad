"""The shop's HTTP API, which queues orders and shows their invoices."""

import json
import logging
import os
from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import unibus
from opentelemetry.exporter.otlp.proto.http.trace_exporter import OTLPSpanExporter
from opentelemetry.sdk.trace import TracerProvider
from opentelemetry.sdk.trace.export import BatchSpanProcessor
from starlette.applications import Starlette
from starlette.requests import Request
from starlette.responses import Response
from starlette.routing import Route
from unibus.opentelemetry import Tracing

# Seconds for which a call is retried: longer than a failover, and shorter than the timeout of most HTTP clients.
TIMEOUT = 10
COUNT_MAX = 1000


@asynccontextmanager
async def lifespan(app: Starlette) -> AsyncIterator[None]:
    logging.basicConfig(level=logging.INFO)
    provider = TracerProvider()
    if os.environ.get("OTEL_EXPORTER_OTLP_ENDPOINT"):
        provider.add_span_processor(BatchSpanProcessor(OTLPSpanExporter()))

    async with unibus.connect(lazy=True, timeout=TIMEOUT, tracing=Tracing(provider)) as bus:
        app.state.bus = bus
        yield
    provider.shutdown()


async def orders(request: Request) -> unibus.Room:
    bus: unibus.Bus = request.app.state.bus
    return await bus.room(os.environ.get("SHOP_ORDERS", "shop.orders"))


async def put_order(request: Request) -> Response:
    try:
        fields = await request.json()
    except ValueError:
        fields = None

    match fields:
        case {"item": str(item), "count": count} if type(count) is int and 0 < count <= COUNT_MAX:
            number = request.path_params["number"]
            order = json.dumps({"number": str(number), "item": item, "count": count})
            room = await orders(request)
            ack = await room.publish(order, id=f"order-{number}")
            return Response(status_code=200 if ack.duplicate else 202)
        case _:
            return Response(f"expected JSON with an item, and a count from 1 to {COUNT_MAX}", 400)


async def get_invoice(request: Request) -> Response:
    room = await orders(request)
    state = await room.state()
    invoice = await state.get(f"invoice/{request.path_params['number']}")
    return Response(invoice.value, media_type="application/json") if invoice else Response("no invoice yet", 404)


async def get_health(request: Request) -> Response:
    health = await request.app.state.bus.health()
    return Response(status_code=200 if health.ok else 503)


async def refuse(request: Request, error: Exception) -> Response:
    assert isinstance(error, unibus.Error)
    logging.getLogger(__name__).warning("%s %s: %s", request.method, request.url.path, error)
    if error.code == "ID_REUSED":
        return Response("this number belongs to another order", 409)
    return Response(error.code, 500 if error.retry == "never" else 503)


app = Starlette(
    routes=[
        Route("/orders/{number:int}", put_order, methods=["PUT"]),
        Route("/orders/{number:int}", get_invoice),
        Route("/health", get_health),
    ],
    exception_handlers={unibus.Error: refuse},
    lifespan=lifespan,
)
