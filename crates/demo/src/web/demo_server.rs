//! `mutirao tool webserver`: a web server whose responses identify the server. Each connection has its own thread.

use std::io::{self, Read, Write};
use std::net::{SocketAddr, TcpStream};
use std::sync::LazyLock;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::thread::sleep;
use std::time::{Duration, SystemTime};
use std::{env, process, thread};

use mutirao_cli_support::option_types::DurationArg;
use mutirao_cli_support::{CliResult, CommandError, exit};
use mutirao_client::connection::Connection;
use mutirao_http::{Response, ResponseOptions};
use mutirao_http_framing::{Head, Reader};
use mutirao_wire::time::Time;
use serde_json::{Map, Value, json};

/// The total and in-flight request counts, excluding health checks.
static REQUESTS: AtomicU64 = AtomicU64::new(0);
static RUNNING: AtomicU64 = AtomicU64::new(0);
/// The number of connection threads, one per open connection.
static THREADS: AtomicU64 = AtomicU64::new(0);
/// A random id that distinguishes this process from others with the same name.
static RUN_ID: LazyLock<String> = LazyLock::new(|| uuid::Uuid::new_v4().to_string());

/// Serves HTTP on `address` forever, identifying itself as `id` in every response.
pub fn demo_server(address: SocketAddr, id: Option<String>) -> CliResult {
    let id = id.unwrap_or_else(|| uuid::Uuid::new_v4().to_string()[..8].to_owned());
    if id.is_empty() || !id.bytes().all(|byte| byte.is_ascii_graphic()) {
        return Err(CommandError::usage(format!("--server-id {id:?}: expected ASCII without spaces")));
    }
    let listener = super::listen("--port", address)?;
    let url = format!("http://{}", listener.local_addr());
    println!("listening on {url}");
    let id = &id;
    let url = &url;
    listener.socket.set_nonblocking(false)?;
    thread::scope(|scope| {
        for stream in listener.socket.incoming() {
            let work = |stream| move || with_gauge(&THREADS, || serve(stream, id, url));
            if stream.and_then(|stream| thread::Builder::new().spawn_scoped(scope, work(stream))).is_err() {
                sleep(Duration::from_millis(50));
            }
        }
    });
    Ok(exit::OK)
}

fn with_gauge<T>(gauge: &AtomicU64, work: impl FnOnce() -> T) -> T {
    gauge.fetch_add(1, Relaxed);
    let result = work();
    gauge.fetch_sub(1, Relaxed);
    result
}

fn serve(mut stream: TcpStream, id: &str, url: &str) -> io::Result<()> {
    // The timeout exceeds the proxy's idle timeout, so that no request is sent on a connection that is closing.
    let timeout = Some(Duration::from_secs(300));
    stream.set_read_timeout(timeout).and(stream.set_write_timeout(timeout))?;
    let mut reader = Reader::default();
    let mut buffer = [0; 8192];
    let mut open = true;
    while open && let count @ 1.. = stream.read(&mut buffer)? {
        let mut input = &buffer[..count];
        let mut out = Vec::new();
        while open {
            let handle = |head: &Head<'_>, _: &[u8]| (respond(head, id, url), ResponseOptions::from_request(head));
            let (response, delivery) = match reader.read(&mut input, Time::ZERO, &mut out, handle) {
                Ok(Some(answer)) => answer,
                Ok(None) => break,
                Err(violation) => (violation.into(), ResponseOptions::default()),
            };
            let response = response.with_header("X-Server-ID", id).with_header("Server", &format!("mutirao-{id}"));
            let mut response =
                response.with_header("X-Frame-Options", "SAMEORIGIN").with_header("X-XSS-Protection", "1; mode=block");
            response.write(&delivery, &httpdate::fmt_http_date(SystemTime::now()), &mut out);
            open = delivery.keep_alive;
        }
        stream.write_all(&out)?;
    }
    Ok(())
}

fn respond(head: &Head<'_>, id: &str, url: &str) -> Response {
    match head.path {
        "/health" => Response::json(&json!({
            "status": "healthy", "server_id": id, "connections": RUNNING, "requests": REQUESTS, "threads": THREADS,
            "run": *RUN_ID,
        })),
        "/cluster/stats" => Response::json(&stats(id, url)),
        _ => with_gauge(&RUNNING, || page(head, id)),
    }
}

fn page(head: &Head<'_>, id: &str) -> Response {
    let number = REQUESTS.fetch_add(1, Relaxed) + 1;
    if !matches!(head.method, "GET" | "HEAD") {
        let _ = writeln!(io::stdout(), "{} {}", head.method, head.path);
    }
    if let Some(delay) = head.query.split('&').find_map(|pair| pair.strip_prefix("delay=")) {
        match DurationArg::within(Duration::ZERO, Duration::from_secs(60), "at most 60 s")(delay) {
            Ok(delay) => sleep(delay.0),
            Err(why) => return Response::refusal(400, format!("delay: {why}")),
        }
    }
    let text = format!("Hello from {id} (process {}, request {number})\n", process::id());
    Response::new("text/plain; charset=utf-8", text.into_bytes())
}

/// Asks the servers in `CLUSTER_NODES` for their counters.
fn stats(id: &str, url: &str) -> Value {
    let nodes = env::var("CLUSTER_NODES").ok().and_then(|list| serde_json::from_str::<Vec<String>>(&list).ok());
    let mut seen = Vec::new();
    let ask = |url: String| {
        let address = url.strip_prefix("http://")?.trim_end_matches('/').parse().ok()?;
        let health: Value = Connection::new(address, Duration::from_secs(2)).get("/health").ok()?;
        // Skip duplicates: one server may be listed under several addresses, such as localhost and 127.0.0.1.
        let server = health["run"].as_str().unwrap_or(&url).to_owned();
        (!seen.contains(&server)).then(|| seen.push(server))?;
        Some((url, json!({"connections": health["connections"], "requests": health["requests"]})))
    };
    let stats: Map<String, Value> = nodes.into_iter().flatten().chain([url.to_owned()]).filter_map(ask).collect();
    let algorithm = env::var("LOAD_BALANCING_ALGORITHM").unwrap_or_else(|_| "round_robin".to_owned());
    json!({"server_id": id, "algorithm": algorithm, "active_nodes": Vec::from_iter(stats.keys()), "stats": stats})
}
