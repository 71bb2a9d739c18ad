//! The trace of a caller reaches the commit: `unibusctl`, the gate and the SDK publish, three nodes export their spans,
//! and a collector on loopback receives them. This program is also `unibus-node`, built with the feature `otlp`.

#![allow(clippy::disallowed_methods, reason = "a test of real programs in real time")]

mod dev;
#[allow(dead_code, reason = "shared with the other tests of the gate")]
#[path = "gate/http.rs"]
mod http;
#[allow(dead_code, reason = "shared with the other tests of real programs")]
mod node;

use std::collections::BTreeSet;
use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Command, ExitCode, Stdio};
use std::sync::Arc;

use dev::{Dev, Home, SHARDS, environment, until};
use opentelemetry::Context;
use opentelemetry::trace::{FutureExt, SpanContext, SpanId, TraceContextExt, TraceFlags, TraceId, TraceState};
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{TraceService, TraceServiceServer};
use opentelemetry_proto::tonic::collector::trace::v1::{ExportTraceServiceRequest, ExportTraceServiceResponse};
use opentelemetry_proto::tonic::trace::v1::Span;
use parking_lot::Mutex;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};
use unibus_client::Unibus;

/// Received spans, each with the attributes of its origin.
type Received = Arc<Mutex<Vec<(String, Span)>>>;

struct Collector(Received);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        for of_node in request.into_inner().resource_spans {
            let origin = format!("{:?}", of_node.resource);
            let spans = of_node.scope_spans.into_iter().flat_map(|scope| scope.spans);
            self.0.lock().extend(spans.map(|span| (origin.clone(), span)));
        }
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

/// Starts a collector, which runs until the program ends.
fn collect(received: Received) -> SocketAddr {
    let (told, address) = std::sync::mpsc::channel();
    std::thread::spawn(move || {
        tokio::runtime::Runtime::new().unwrap().block_on(async {
            let incoming = TcpIncoming::bind("127.0.0.1:0".parse().unwrap()).unwrap();
            told.send(incoming.local_addr().unwrap()).unwrap();
            let service = TraceServiceServer::new(Collector(received));
            tonic::transport::Server::builder().add_service(service).serve_with_incoming(incoming).await.unwrap();
        });
    });
    address.recv().unwrap()
}

/// A user's program, which publishes within a span of the crate `opentelemetry`.
#[tokio::main]
async fn publish_with_sdk() {
    let (trace, span) = (TraceId::from_bytes([0xee; 16]), SpanId::from_bytes([0xef; 8]));
    let span = SpanContext::new(trace, span, TraceFlags::SAMPLED, true, TraceState::NONE);
    let publish = async {
        let bus = Unibus::connect("dev").await?;
        bus.publisher("ops.jobs").await?.send("test").await
    };
    publish.with_context(Context::new().with_remote_span_context(span)).await.unwrap();
}

fn main() -> ExitCode {
    match std::env::args().nth(1).as_deref() {
        Some("dev" | "run") => return unibus_broker::commands::program::main(unibus_proto::version::VERSION),
        Some("sdk") => {
            publish_with_sdk();
            return ExitCode::SUCCESS;
        }
        _ => {}
    }
    let received = Received::default();
    let mut program = Command::new(std::env::current_exe().unwrap());
    program
        .env("OTEL_EXPORTER_OTLP_ENDPOINT", format!("http://{}", collect(received.clone())))
        .env("OTEL_BSP_SCHEDULE_DELAY", "200");
    let home = Home::new();
    home.plan("dev", 3, SHARDS);
    let dev = Dev::start_program(program, home, "dev");
    let spans = |trace: &str| -> Vec<(String, Span)> {
        let is_of = |span: &Span| span.trace_id.iter().map(|byte| format!("{byte:02x}")).collect::<String>() == trace;
        received.lock().iter().filter(|(_, span)| is_of(span)).cloned().collect()
    };
    let has_span = |trace, name| spans(trace).iter().any(|(_, span)| span.name == name);

    // A command within a trace.
    let [of_command, of_request, of_program] = ["c", "d", "e"].map(|digit| digit.repeat(32));
    dev.ok("unibusctl room create ops.jobs --plaintext && unibusctl pub ops.jobs 'in no trace'");
    dev.ok(&format!("TRACEPARENT=00-{of_command}-00000000000000ab-01 unibusctl pub ops.jobs build"));
    // Each node exports its spans in its own time, and any node may have answered the lookup.
    for name in ["/unibus.v1.RoomService/GetRoom", "commit", "publish"] {
        until(&format!("the trace of the command has the span {name}"), || has_span(&of_command, name));
    }

    let found = spans(&of_command);
    let named = |name: &str| found.iter().find(|(_, span)| span.name == name).unwrap_or_else(|| panic!("{found:?}"));
    let (origin, publish) = named("publish");
    assert!(["unibus-node", "service.instance.id"].iter().all(|wanted| origin.contains(wanted)), "{origin}");
    assert_eq!(publish.parent_span_id, [0, 0, 0, 0, 0, 0, 0, 0xab], "the span of the caller");
    for step in ["queue", "commit"] {
        assert_eq!(named(step).1.parent_span_id, publish.span_id, "{step}");
    }

    // A request to the gate, for an encrypted room.
    dev.ok("unibusctl room create team.secrets");
    dev.file("gate.toml", "listen = \"127.0.0.1:0\"\n");
    let token = dev.ok("unibusctl gate token all --publish '>'");
    let mut gate = Command::new(env!("CARGO_BIN_EXE_unibusctl"));
    let gate = environment(&mut gate, dev.home.path()).args(["gate", "--config", "gate.toml"]).stdout(Stdio::piped());
    let mut gate = gate.spawn().unwrap();
    let mut address = String::new();
    BufReader::new(gate.stdout.take().unwrap()).read_line(&mut address).unwrap();
    let address = address.trim().strip_prefix("http://").unwrap();
    let headers = [
        ("authorization", &*format!("Bearer {}", token.trim())),
        ("traceparent", &format!("00-{of_request}-00000000000000cd-01")),
    ];
    let answer = http::request(address, "POST", "/rooms/team.secrets", &headers, b"hello");
    gate.kill().unwrap();
    gate.wait().unwrap();
    answer.unwrap().json(200);
    until("the trace of the request has its commit", || has_span(&of_request, "commit"));

    // A program with the SDK.
    dev.ok(&format!("{} sdk", std::env::current_exe().unwrap().display()));
    until("the trace of the program has its commit", || has_span(&of_program, "commit"));

    // Nodes begin no traces of their own.
    let traces: BTreeSet<_> = received.lock().iter().map(|(_, span)| span.trace_id.clone()).collect();
    assert_eq!(traces, [vec![0xcc; 16], vec![0xdd; 16], vec![0xee; 16]].into());
    println!("the traces of a command, a request and a program have their commits");
    ExitCode::SUCCESS
}
