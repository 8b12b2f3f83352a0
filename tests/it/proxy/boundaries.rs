//! A differential test for request smuggling: the proxy and three independent HTTP parsers must agree on where requests
//! begin and end.
//!
//! Mutated requests go through the proxy to a strict server in Rust, which records each pooled connection. Servers in
//! Python and Node.js get the same bytes. They report a line for each complete request, with its method and its body in
//! hex, and `refused` where they give up. A refusal is counted, and the comparison continues with the next request.
//!
//! The following cases count as disagreements:
//! - Two servers read different requests, or one waits for more where another has read a request.
//! - A request lacks the field that the proxy adds, or has it in its body.
//! - A well-formed request arrives with a different body from the one that the client sent.
//!
//! For comparison, the same requests are sent through nginx and HAProxy. As a control, sending them without a proxy
//! must produce disagreements.
//!
//! ```text
//! PROXY_MUTATIONS=100000 PROXY_SEED=1 cargo test --test it proxy::boundaries -- --ignored --nocapture
//! ```

use std::collections::BTreeMap;
use std::io::{self, BufReader, Cursor, ErrorKind, Read, Write};
use std::net::{Shutdown, TcpStream};
use std::process::Command;
use std::sync::{Mutex, mpsc};
use std::thread;

use mutirao_state_machine::rng::Rng;

use crate::support::ports::free_port;
use crate::support::process::TestProcess;
use crate::support::proxy::{FakeBackend, ProxyProcess};
use crate::support::web::{HttpConn, HttpMessage, send};
use crate::support::{wait_for, wait_until};

const CLIENTS: usize = 16;
/// The maximum number of requests per backend connection. This keeps the recordings short and readable.
const REQUESTS_PER_CONNECTION: usize = 16;
const PROXY_FIELD: &str = "x-proxy-id";
const REFUSED: &str = "refused";
/// The request that follows each mutated request on its connection.
const LAST: &str = "GET /last HTTP/1.1\r\nHost: a\r\nConnection: close\r\n\r\n";
const BODIES: [&str; 4] = [
    "hello",
    "GET /inner HTTP/1.1\r\nHost: a\r\n\r\n",
    "0\r\n\r\nGET /inner HTTP/1.1\r\nHost: a\r\n\r\n",
    "1\r\nx\r\n0\r\n\r\n",
];
const FIELDS: &str = "Content-Length: 0|Content-Length: 5|Content-Length: 5, 5|Content-Length:|Content_Length: 5|\
    Content-Length: 18446744073709551621|Transfer-Encoding: chunked|Transfer-Encoding: identity|Transfer-Encoding:|\
    Transfer-Encoding: gzip, chunked|Transfer-Encoding: chunked, identity|Transfer-Encoding: xchunked|\
    Transfer-Encoding : chunked|Transfer-Encoding:\r\n chunked|Transfer_Encoding: chunked|Transfer-Encoding: chun\u{212a}ed|\
    A: b\nContent-Length: 5|A: b\rTransfer-Encoding: chunked|A: b\u{85}Content-Length: 5| Content-Length: 5|: a|Host: b|\
    Connection: Content-Length|Connection: Transfer-Encoding|Connection: close|Connection: keep-alive|TE: trailers|\
    Expect: 100-continue|Trailer: Content-Length|Connection: upgrade\r\nUpgrade: h2c|Connection: upgrade\r\nUpgrade: websocket";
const PIECES: &[u8] =
    b" |\t|\r|\n|\r\n|\r\n |\0|\x0b|\x0c|\x7f|\x85|\xa0|\xff|0|1|f|+|-|_|0x|,|;|:|\"|\\|;a=b|;a=\"\n\"|\
    0000000000000000|%0d%0a";

struct Random(Rng);

impl Random {
    fn below(&mut self, bound: usize) -> usize {
        (self.0.next() % bound as u64) as usize
    }

    fn pick<T>(&mut self, choices: impl IntoIterator<Item = T>) -> T {
        let mut choices: Vec<T> = choices.into_iter().collect();
        choices.swap_remove(self.below(choices.len()))
    }
}

fn valid_request(random: &mut Random) -> String {
    let body = random.pick(BODIES);
    let (method, framing) = match random.below(5) {
        0 => (random.pick(["GET", "HEAD", "POST"]), "\r\n".to_owned()),
        1 | 2 => {
            (random.pick(["POST", "PUT", "OPTIONS", "GET"]), format!("Content-Length: {}\r\n\r\n{body}", body.len()))
        }
        _ => {
            let parts: [&str; 2] = body.split_at(1 + random.below(body.len() - 1)).into();
            let chunks = parts.map(|it| format!("{:x}{}\r\n{it}\r\n", it.len(), random.pick(["", ";a", ";a=\"b\""])));
            let rest = format!("{}0\r\n{}\r\n", chunks.concat(), random.pick(["", "Sum: 1\r\n"]));
            (random.pick(["POST", "PUT", "DELETE"]), format!("Transfer-Encoding: chunked\r\n\r\n{rest}"))
        }
    };
    let version = if random.below(10) == 0 { "1.0\r\nConnection: keep-alive" } else { "1.1" };
    format!(
        "{method} {} HTTP/{version}\r\nHost: a\r\nAccept: */*\r\n{framing}",
        random.pick(["/a", "/a?b=c", "http://a/b"])
    )
}

fn mutate(bytes: &mut Vec<u8>, random: &mut Random) {
    let anywhere = random.below(bytes.len());
    let edge =
        random.pick((1..bytes.len()).filter(|at| bytes[at - 1..=*at].iter().any(|byte| b" :;\r\n".contains(byte))));
    let line = random.pick(memchr::memchr_iter(b'\n', bytes).map(|at| at + 1));
    let piece = random.pick(PIECES.split(|byte| *byte == b'|')).to_vec();
    let (range, new) = match random.below(10) {
        0..3 => (line..line, format!("{}\r\n", random.pick(FIELDS.split('|'))).into()),
        3 | 4 => (edge..edge, piece),
        5 => (edge..edge + 1, piece),
        6 => (edge..edge + 1, Vec::new()),
        7 => (line..line, bytes[line..].split_inclusive(|byte| *byte == b'\n').next().unwrap_or_default().to_vec()),
        8 => (anywhere..anywhere + 1, vec![bytes[anywhere] ^ 0x20]),
        _ => (anywhere..anywhere + 1, vec![random.below(256) as u8]),
    };
    bytes.splice(range, new);
}

/// Generates `count` distinct inputs, each a mutated request followed by [`LAST`].
fn inputs(seed: u64, count: usize) -> Vec<Vec<u8>> {
    let mut random = Random(Rng::new(seed));
    let mut known = std::collections::HashSet::new();
    let attempts = std::iter::repeat_with(|| {
        let valid = valid_request(&mut random).into_bytes();
        let mut bytes = valid.clone();
        (0..random.pick([1, 1, 1, 2, 3])).for_each(|_| mutate(&mut bytes, &mut random));
        (bytes != valid).then(|| [&bytes, LAST.as_bytes()].concat())
    });
    attempts.flatten().filter(|input| known.insert(input.clone())).take(count).collect()
}

/// Formats a request as its method and hex-encoded body, for comparison between parsers.
fn summary(request: &HttpMessage) -> String {
    let hex = data_encoding::HEXLOWER.encode(&request.body);
    format!("{} {hex}", request.line.split(' ').next().unwrap_or_default()).trim_end().to_owned()
}

/// A socket wrapper that records all bytes read.
struct RecordingSocket<'a>(&'a TcpStream, Vec<u8>);

impl Read for RecordingSocket<'_> {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        self.0.read(buffer).inspect(|count| self.1.extend(&buffer[..*count]))
    }
}

impl Write for RecordingSocket<'_> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// The bytes and requests that the Rust backend received on one connection.
struct BackendRecording {
    bytes: Vec<u8>,
    /// The parsed requests, each with the offset of its end.
    requests: Vec<(HttpMessage, usize)>,
    ends_malformed: bool,
}

fn read_request(wire: &mut HttpConn<impl Read + Write>) -> io::Result<HttpMessage> {
    let head = wire.try_head()?;
    match head.line.split(' ').collect::<Vec<_>>()[..] {
        [method, _, "HTTP/1.1" | "HTTP/1.0"] if method.bytes().all(|it| it.is_ascii_graphic() && it != b'/') => {
            wire.body(head)
        }
        _ => Err(ErrorKind::InvalidData.into()),
    }
}

fn serve(socket: &TcpStream) -> BackendRecording {
    let mut wire = HttpConn(BufReader::new(RecordingSocket(socket, Vec::new())));
    let mut requests = Vec::new();
    let ends_malformed = loop {
        let request = match read_request(&mut wire) {
            Ok(request) => request,
            Err(error) => break error.kind() == ErrorKind::InvalidData,
        };
        let close = if requests.len() + 1 >= REQUESTS_PER_CONNECTION { "Connection: close\r\n" } else { "" };
        let _ = wire.try_send(format!("HTTP/1.1 204 No Content\r\n{close}Seen: {}\r\n\r\n", summary(&request)));
        requests.push((request, wire.0.get_ref().1.len() - wire.0.buffer().len()));
    };
    BackendRecording { bytes: wire.0.into_inner().1, requests, ends_malformed }
}

/// An HTTP server in Python or Node.js that reports how it parses its input.
struct ExternalParser {
    port: u16,
    _process: TestProcess,
}

impl ExternalParser {
    fn start(program: &str, option: &str, script: &str) -> ExternalParser {
        let process = TestProcess::spawn(Command::new(program).args([option, script]));
        ExternalParser { port: wait_for(program, || process.stdout.text().parse().ok()), _process: process }
    }

    fn report(&self, bytes: &[u8]) -> Vec<String> {
        let mut wire = send(self.port, bytes);
        let _ = wire.socket().shutdown(Shutdown::Write);
        wire.rest().lines().map(|line| line.trim_end().to_owned()).collect()
    }
}

#[derive(Default)]
struct ComparisonStats {
    /// Mutated requests that the backend answered.
    forwarded: usize,
    /// Requests that all three servers parsed identically.
    agreed: usize,
    /// Requests that Python or Node.js refused.
    refused: usize,
    /// The offending inputs, grouped by the kind of disagreement.
    findings: BTreeMap<&'static str, Vec<String>>,
}

impl ComparisonStats {
    fn note(&mut self, what: &'static str, bytes: &[u8]) {
        self.findings.entry(what).or_default().push(bytes.escape_ascii().to_string());
    }

    fn compare(
        &mut self,
        BackendRecording { bytes, requests, ends_malformed }: &BackendRecording,
        parsers: &[ExternalParser; 2],
    ) {
        let has_stamp_inside =
            |request: &HttpMessage| String::from_utf8_lossy(&request.body).to_lowercase().contains(PROXY_FIELD);
        if requests.iter().any(|(request, _)| request.values(PROXY_FIELD).is_empty() || has_stamp_inside(request)) {
            self.note("boundaries unknown to the proxy", bytes);
        }
        let from = |index: usize| &bytes[index.checked_sub(1).map_or(0, |previous| requests[previous].1)..];
        let mut rust: Vec<String> = requests.iter().map(|(request, _)| summary(request)).collect();
        if *ends_malformed {
            self.note("forwarded malformed", from(requests.len()));
            rust.push(REFUSED.to_owned());
        }
        let mut next = 0;
        while next <= requests.len() && !from(next).is_empty() {
            let reports = [rust[next..].to_vec(), parsers[0].report(from(next)), parsers[1].report(from(next))];
            for index in 0.. {
                let lines = reports.iter().map(|report| report.get(index).map(String::as_str));
                let readings: Vec<_> = lines.filter(|line| *line != Some(REFUSED)).collect();
                next += 1;
                if readings.iter().any(|reading| *reading != readings[0]) {
                    self.note("read differently", &[format!("{readings:?} in ").as_bytes(), from(next - 1)].concat());
                    break;
                } else if next > requests.len() {
                    break;
                } else if readings.len() < reports.len() {
                    self.refused += 1;
                    break;
                }
                self.agreed += 1;
                // Node.js discards data that arrives together with an upgrade request. A proxy would only send it after
                // the response.
                if !requests[next - 1].0.values("upgrade").is_empty() {
                    break;
                }
            }
        }
    }
}

/// Sends one input. Returns what the backend saw of its first request, if that was answered.
fn exchange(port: u16, input: &[u8]) -> Option<String> {
    let mut wire = send(port, input);
    // Half-close, or the proxy would wait for the rest of a request that the mutation has made incomplete.
    let _ = wire.socket().shutdown(Shutdown::Write);
    let responses = wire.rest();
    let first = responses.split("\r\n\r\n").find(|head| !head.starts_with("HTTP/1.1 100"))?;
    first.lines().find_map(|line| line.strip_prefix("Seen: ").or(line.strip_prefix("seen: "))).map(str::to_owned)
}

/// Sends all inputs through a proxy and compares the parsers. `start` starts the proxy for a backend port, and returns
/// the proxy's port and a handle that keeps it running.
fn trial<P>(
    name: &str,
    inputs: &[Vec<u8>],
    parsers: &[ExternalParser; 2],
    start: impl FnOnce(u16) -> (u16, P),
) -> ComparisonStats {
    let (sender, recordings) = mpsc::channel();
    let backend = FakeBackend::scripted(move |wire| sender.send(serve(wire.socket())).map_err(io::Error::other));
    let (port, proxy) = start(backend.port);
    let stats = Mutex::new(ComparisonStats::default());
    let check = |input: &Vec<u8>| {
        let Some(seen) = exchange(port, input) else { return };
        let sent = read_request(&mut HttpConn(BufReader::new(Cursor::new(input.clone()))));
        let mut stats = stats.lock().unwrap();
        stats.forwarded += 1;
        if sent.is_ok_and(|sent| summary(&sent) != seen) {
            stats.note("changed on the way", input);
        }
    };
    thread::scope(|scope| {
        for share in inputs.chunks(inputs.len().div_ceil(CLIENTS)) {
            scope.spawn(|| share.iter().for_each(check));
        }
    });
    drop((proxy, backend));
    let mut stats = stats.into_inner().unwrap();
    recordings.iter().for_each(|recording| stats.compare(&recording, parsers));
    let ComparisonStats { forwarded, agreed, refused, findings } = &stats;
    println!(
        "{name}: {forwarded} of {} forwarded; the servers read {agreed} requests alike, one refused {refused}",
        inputs.len()
    );
    for (what, cases) in findings {
        println!("  {what}: {}, such as {:.500}", cases.len(), cases.iter().min_by_key(|case| case.len()).unwrap());
    }
    stats
}

/// Starts a reference proxy (nginx or HAProxy) in a temporary directory, with its configuration in the file `conf`.
fn reference(command: &str, conf: &str, backend: u16) -> (u16, (TestProcess, tempfile::TempDir)) {
    let port = free_port();
    let directory = tempfile::tempdir().unwrap();
    let mut words = command.split(' ');
    let conf = conf.replace("FRONT", &format!("127.0.0.1:{port}")).replace("BACK", &format!("127.0.0.1:{backend}"));
    std::fs::write(directory.path().join("conf"), conf).unwrap();
    let process = TestProcess::spawn(Command::new(words.next().unwrap()).args(words).current_dir(&directory));
    wait_until(command, || TcpStream::connect(("127.0.0.1", port)).is_ok());
    (port, (process, directory))
}

const NGINX: &str = "daemon off; master_process off; pid pid; events {} http {
    access_log off; client_body_temp_path t; proxy_temp_path t; fastcgi_temp_path t; uwsgi_temp_path t; scgi_temp_path t;
    proxy_http_version 1.1; proxy_ignore_client_abort on; proxy_set_header Connection ''; proxy_set_header X-Proxy-ID n;
    upstream one { server BACK; keepalive 32; }
    server { listen FRONT; location / { proxy_pass http://one; } } }";
const HAPROXY: &str = "global\n maxconn 256\n listen one\n mode http\n bind FRONT\n timeout connect 10s\n \
    timeout client 10s\n timeout server 10s\n http-reuse always\n http-request set-header X-Proxy-ID h\n server one BACK\n";

#[test]
#[ignore = "needs python3, Node.js, nginx and haproxy: .ci/run other-programs"]
fn servers_behind_the_proxy_agree_about_message_boundaries() {
    let setting = |name, default: usize| std::env::var(name).map_or(default, |text| text.parse().expect(name));
    let control = inputs(1, 1000);
    let inputs = inputs(setting("PROXY_SEED", 1) as u64, setting("PROXY_MUTATIONS", 2000).max(1));
    let parsers = [
        ExternalParser::start("python3", "-c", include_str!("proxy_boundaries.py")),
        ExternalParser::start("node", "-e", include_str!("proxy_boundaries.js")),
    ];
    let direct = trial("no proxy", &control, &parsers, |backend| (backend, ()));
    for what in ["read differently", "forwarded malformed", "boundaries unknown to the proxy"] {
        assert!(direct.findings.contains_key(what), "not detected: {what}");
    }
    trial("nginx", &inputs, &parsers, |backend| reference("nginx -e stderr -p . -c conf", NGINX, backend));
    trial("HAProxy", &inputs, &parsers, |backend| reference("haproxy -db -f conf", HAPROXY, backend));
    let ours = trial("mutirao", &inputs, &parsers, |backend| {
        let proxy = ProxyProcess::to(&[&format!("http://127.0.0.1:{backend}")], "");
        (proxy.port, proxy)
    });
    assert!(ours.findings.is_empty(), "see the findings above");
    assert!(ours.forwarded.min(ours.agreed) > inputs.len() / 5, "too few requests were compared");
}
