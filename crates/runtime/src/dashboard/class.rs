//! The course's supervisor: a server that receives status reports from students' masters and serves the class
//! dashboard, with or without TLS.
//!
//! Each connection has its own thread, which never holds the lock during socket I/O. At the connection limit, the
//! oldest connection of the address with the most connections is closed, so new reports are always accepted.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, Shutdown, TcpListener, TcpStream};
use std::path::Path;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError, Weak};
use std::thread;
use std::time::Duration;

use crossbeam_channel::{Receiver, RecvTimeoutError, Sender, bounded};
use mutirao_dashboard::StateFeed;
use mutirao_dashboard::class::{ClassMonitor, counters};
use mutirao_http::AllowedSites;
use mutirao_http::class::{SupervisorBackend, SupervisorExchange};
use mutirao_os::wall_clock;
use mutirao_transport::Certificates;
use mutirao_wire::time::Time;
use mutirao_wire::{HEAD_DEADLINE, InvalidInput, JsonStream, LINE_DEADLINE, SniffedProtocol, detect_protocol};
use serde_json::Value;

use crate::Listener;
use crate::event_loop::clock::LoopClock;

const MAX_CONNECTIONS: usize = 512;
const MAX_VIEWERS: usize = 256;
/// The maximum number of patches queued per viewer. A slower viewer is dropped, and its page reconnects.
const MAX_PATCHES: usize = 8;
/// The interval between patches, and between deadline checks on a silent connection.
const TICK: Duration = Duration::from_secs(1);

/// The state that the threads share.
struct ClassServer {
    board: Mutex<ClassBoard>,
    sites: AllowedSites,
    certificates: Option<Certificates>,
}

#[derive(Default)]
struct ClassBoard {
    class: ClassMonitor,
    feed: StateFeed,
    viewers: Vec<Sender<Arc<str>>>,
    clock: LoopClock,
    /// The offset that converts a reading of `clock` into a time since 1970.
    offset: Duration,
    files: Option<[File; 2]>,
}

/// Opens `reports.jsonl` and `reports.csv` for appending, creating them and the directory if necessary.
pub fn open_files(dir: &Path) -> io::Result<[File; 2]> {
    fs::create_dir_all(dir)?;
    let open = |name| File::options().create(true).append(true).open(dir.join(name));
    let mut table = open("reports.csv")?;
    if table.metadata()?.len() == 0 {
        table.write_all(counters::csv_header().as_bytes())?;
    }
    Ok([open("reports.jsonl")?, table])
}

/// Serves until `stop` gets a message. The other threads end with the process.
pub fn run(
    listener: Listener,
    sites: AllowedSites,
    tls: Option<Certificates>,
    files: Option<[File; 2]>,
    stop: &Receiver<()>,
) -> io::Result<()> {
    crate::os::raise_descriptor_limit();
    let mut board = ClassBoard { files, ..ClassBoard::default() };
    board.offset = wall_clock().saturating_sub(board.now().since(Time::ZERO));
    board.tick();
    let server = Arc::new(ClassServer { board: Mutex::new(board), sites, certificates: tls });
    let shared = Arc::clone(&server);
    listener.socket.set_nonblocking(false)?;
    thread::Builder::new().name("accept".into()).spawn(move || accept(&listener.socket, &shared))?;
    while stop.recv_timeout(TICK) == Err(RecvTimeoutError::Timeout) {
        server.board().tick();
    }
    Ok(())
}

impl ClassServer {
    fn board(&self) -> MutexGuard<'_, ClassBoard> {
        self.board.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl ClassBoard {
    fn now(&mut self) -> Time {
        self.clock.now() + self.offset
    }

    fn tick(&mut self) {
        let now = self.now().since(Time::ZERO).as_secs();
        let patch: Arc<str> = self.feed.advance(&self.class.tick(now)).into();
        self.viewers.retain(|viewer| viewer.try_send(Arc::clone(&patch)).is_ok());
        self.class.new_events().for_each(|event| log::info!("{} {}", event.kind, event.text));
    }
}

fn accept(listener: &TcpListener, server: &Arc<ClassServer>) {
    let mut open: BTreeMap<IpAddr, Vec<Weak<TcpStream>>> = BTreeMap::new();
    loop {
        let accepted = listener.accept().and_then(|(socket, from)| {
            let socket = Arc::new(socket);
            let ip = from.ip().to_canonical();
            let server = Arc::clone(server);
            open.entry(ip).or_default().push(Arc::downgrade(&socket));
            let deadline = server.board().now() + LINE_DEADLINE;
            thread::Builder::new()
                .spawn(move || ClassConnection { server: &server, ip, deadline, events: None }.run(&socket))
        });
        open.values_mut().for_each(|sockets| sockets.retain(|socket| socket.strong_count() > 0));
        open.retain(|_, sockets| !sockets.is_empty());
        // The system may run out of files or threads before the limit is reached.
        let starved = accepted.is_err_and(|error| error.kind() != ErrorKind::ConnectionAborted);
        if starved || open.values().map(Vec::len).sum::<usize>() > MAX_CONNECTIONS {
            let oldest = open.values_mut().max_by_key(|sockets| sockets.len()).and_then(|it| it.remove(0).upgrade());
            let _ = oldest.map(|socket| socket.shutdown(Shutdown::Both));
            // The closed connection's thread needs a moment to exit.
            thread::sleep(Duration::from_millis(2));
        }
    }
}

/// A connection from a reporting node or a dashboard viewer.
struct ClassConnection<'a> {
    server: &'a ClassServer,
    ip: IpAddr,
    /// The time by which the HTTP request, or the next valid status report, must have arrived in full.
    deadline: Time,
    events: Option<Receiver<Arc<str>>>,
}

impl ClassConnection<'_> {
    fn run(mut self, socket: &TcpStream) {
        // Only TLS failures are reported as events, because ordinary disconnects are normal.
        if let Err(error) = self.open(socket)
            && error.kind() == ErrorKind::InvalidData
        {
            let _ = self.receive(Err(error.to_string().into()));
        }
    }

    fn open(&mut self, mut socket: &TcpStream) -> io::Result<()> {
        socket.set_read_timeout(Some(TICK))?;
        socket.set_write_timeout(Some(HEAD_DEADLINE))?;
        let first = self.read_prefix(&mut socket)?;
        if detect_protocol(&first) != SniffedProtocol::Tls {
            return self.serve(&mut socket, first, false);
        }
        let invalid = |cause| io::Error::new(ErrorKind::InvalidData, cause);
        let plain = || invalid("the sender uses TLS, but the supervisor has no --tls-cert");
        let mut stream = self.server.certificates.as_ref().ok_or_else(plain)?.accept_one_way(socket, &first)?;
        let first = self.read_prefix(&mut stream).map_err(|error| {
            let gave_up = stream.is_handshaking() && error.kind() != ErrorKind::InvalidData;
            if gave_up {
                invalid("the sender aborted the TLS handshake; perhaps it does not trust the certificate")
            } else {
                error
            }
        })?;
        self.serve(&mut stream, first, true)
    }

    /// Reads until the protocol is known.
    fn read_prefix(&self, stream: &mut (impl Read + Write)) -> io::Result<Vec<u8>> {
        let mut first = Vec::new();
        while detect_protocol(&first) == SniffedProtocol::Undecided {
            first.extend(self.read(stream)?);
        }
        Ok(first)
    }

    /// Reads the bytes that arrive within a tick, possibly none. End of input and the deadline are errors.
    fn read(&self, stream: &mut (impl Read + Write)) -> io::Result<Vec<u8>> {
        use ErrorKind::{Interrupted, TimedOut, UnexpectedEof, WouldBlock};
        // Flushing advances a TLS handshake. If it fails because the sender has left, its report can still be read.
        let _ = stream.flush();
        let mut buffer = [0; 8192];
        match stream.read(&mut buffer) {
            _ if self.now() >= self.deadline => Err(TimedOut.into()),
            Ok(0) => Err(UnexpectedEof.into()),
            Err(error) if matches!(error.kind(), Interrupted | TimedOut | WouldBlock) => Ok(Vec::new()),
            read => read.map(|count| buffer[..count].to_vec()),
        }
    }

    fn serve(&mut self, stream: &mut (impl Read + Write), mut input: Vec<u8>, encrypted: bool) -> io::Result<()> {
        if detect_protocol(&input) != SniffedProtocol::Http {
            return self.read_reports(stream, input);
        }
        let mut exchange = SupervisorExchange { reader: Default::default(), sites: &self.server.sites, encrypted };
        let mut out = Vec::new();
        while !exchange.read(&input, self.now(), self, &mut out) {
            stream.write_all(&std::mem::take(&mut out))?;
            input = self.read(stream)?;
        }
        let mut send = |bytes: &[u8]| stream.write_all(bytes).and_then(|()| stream.flush());
        send(&out)?;
        self.events.iter().flatten().try_for_each(|event| send(event.as_bytes()))
    }

    /// Reads reports until the connection ends. They are never answered, because their senders do not read.
    fn read_reports(&mut self, stream: &mut (impl Read + Write), mut input: Vec<u8>) -> io::Result<()> {
        let mut documents = JsonStream::new();
        loop {
            let mut rest = &input[..];
            let now = self.now();
            while let Some(json) = documents.next(&mut rest, now) {
                let _ = self.receive(json);
            }
            input = self.read(stream).inspect_err(|_| drop(documents.finish().map(|json| self.receive(json))))?;
        }
    }

    fn receive(&mut self, json: Result<Value, InvalidInput>) -> Result<(), String> {
        let mut board = self.server.board();
        let now = board.now();
        let kept = json.as_ref().ok().filter(|_| board.files.is_some());
        let lines = kept.map(|it| [format!("{it}\n"), counters::csv_row(it, wall_clock().as_millis())]);
        board.class.receive(self.ip, json, now.since(Time::ZERO).as_secs())?;
        for (mut file, line) in board.files.iter().flatten().zip(lines.iter().flatten()) {
            file.write_all(line.as_bytes()).unwrap_or_else(|error| {
                log::error!("a received report could not be written to the files of --output-dir: {error}")
            });
        }
        self.deadline = now + LINE_DEADLINE;
        Ok(())
    }

    fn now(&self) -> Time {
        self.server.board().now()
    }
}

impl SupervisorBackend for ClassConnection<'_> {
    fn state(&mut self) -> String {
        self.server.board().feed.json().to_owned()
    }

    fn subscribe(&mut self) -> bool {
        let mut board = self.server.board();
        let (viewer, events) = bounded(MAX_PATCHES);
        if board.viewers.len() < MAX_VIEWERS {
            viewer.send(format!("retry: 1000\n\n{}", board.feed.snapshot()).into()).expect("the receiver is here");
            board.viewers.push(viewer);
            self.events = Some(events);
        }
        self.events.is_some()
    }

    fn report(&mut self, body: &[u8]) -> Result<(), String> {
        self.receive(JsonStream::parse(body))
    }
}
