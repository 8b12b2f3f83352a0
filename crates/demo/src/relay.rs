//! A TCP relay in front of a master, with which `node demo` shows real protocol traffic. It forwards all bytes
//! unchanged, and captures the JSON lines for display.
//!
//! The master advertises the relay's address, so every other node reaches it this way.

use std::io::{self, BufRead, BufReader, Write};
use std::net::{Ipv4Addr, Shutdown, SocketAddr, TcpListener, TcpStream};
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::thread::{self, JoinHandle};

use crossbeam_channel::Sender;
use serde_json::Value;
use socket2::{Domain, Socket, Type};

/// The listen backlog.
const BACKLOG: i32 = 128;

/// A line that one node has sent to another.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct CapturedLine {
    /// Name of the sender.
    pub(super) from: String,
    /// Name of the receiver.
    pub(super) to: String,
    /// The line as it was sent, without its newline.
    pub(super) text: String,
    /// The line, parsed as JSON.
    pub(super) json: Value,
}

impl CapturedLine {
    /// Returns `None` if the text is not JSON.
    pub(super) fn parse(from: &str, to: &str, text: &str) -> Option<CapturedLine> {
        let json = serde_json::from_str(text).ok()?;
        Some(CapturedLine { from: from.to_owned(), to: to.to_owned(), text: text.trim_end().to_owned(), json })
    }
}

/// A loopback port that forwards to one master. While the relay is closed, the port stays reserved but refuses
/// connections, like that of a dead node.
pub(super) struct CapturingRelay {
    /// The address that the master advertises.
    pub(super) address: SocketAddr,
    name: String,
    socket: Option<Socket>,
    open: Option<OpenRelay>,
    sender: Sender<CapturedLine>,
}

/// The state of a relay that accepts connections.
struct OpenRelay {
    target: SocketAddr,
    is_closing: Arc<AtomicBool>,
    acceptor: JoinHandle<()>,
}

impl CapturingRelay {
    /// Reserves a free port for the master with this name.
    pub(super) fn reserve(name: &str, sender: Sender<CapturedLine>) -> io::Result<CapturingRelay> {
        let socket = bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(CapturingRelay { address, name: name.to_owned(), socket: Some(socket), open: None, sender })
    }

    /// Where the master itself listens; `None` while the relay is closed.
    pub(super) fn target(&self) -> Option<SocketAddr> {
        self.open.as_ref().map(|open| open.target)
    }

    /// Starts forwarding connections to `target`. Does nothing if the relay is already open.
    pub(super) fn open(&mut self, target: SocketAddr) -> io::Result<()> {
        let Some(socket) = self.socket.take() else { return Ok(()) };
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        let is_closing = Arc::new(AtomicBool::new(false));
        let should_stop = Arc::clone(&is_closing);
        let name = self.name.clone();
        let sender = self.sender.clone();
        let acceptor = spawn(move || {
            for client in listener.incoming().take_while(|_| !should_stop.load(Ordering::SeqCst)) {
                // After a failure, the client sees its connection close and reconnects.
                let _: io::Result<()> = client.and_then(|client| connect(client, target, &name, &sender));
            }
        })?;
        self.open = Some(OpenRelay { target, is_closing, acceptor });
        Ok(())
    }

    /// Refuses new connections. Existing ones last until either side closes them.
    pub(super) fn close(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        open.is_closing.store(true, Ordering::SeqCst);
        // Connect to wake the acceptor thread, unless another client has just done so.
        let _: io::Result<TcpStream> = TcpStream::connect(self.address);
        // If the acceptor panicked, the panic has been printed and the listener is closed anyway.
        let _ = open.acceptor.join();
        self.socket = Some(bind(self.address)?);
        Ok(())
    }
}

/// Binds a port without listening on it.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // On Unix, lingering connections would otherwise prevent rebinding the port.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name("relay".to_owned()).spawn(work)
}

/// Connects a client to the master, and relays traffic in both directions. Lines are captured only once the client has
/// identified itself with a `NAME` or, failing that, a `SERVER_ID`.
fn connect(client: TcpStream, address: SocketAddr, name: &str, sender: &Sender<CapturedLine>) -> io::Result<()> {
    let master = TcpStream::connect(address)?;
    let client_name = Arc::new(OnceLock::<String>::new());
    for (source, sink, is_request) in [(client.try_clone()?, master.try_clone()?, true), (master, client, false)] {
        sink.set_nodelay(true)?;
        let client_name = Arc::clone(&client_name);
        let name = name.to_owned();
        let sender = sender.clone();
        let report = move |text: &str| {
            let Some(mut line) = CapturedLine::parse(&name, &name, text) else { return };
            if is_request && let Some(given) = line.json["NAME"].as_str().or(line.json["SERVER_ID"].as_str()) {
                client_name.get_or_init(|| given.to_owned());
            }
            let Some(client) = client_name.get() else { return };
            client.clone_into(if is_request { &mut line.from } else { &mut line.to });
            // Ignore a send error, because the receiver is dropped when the sprint demos end.
            let _ = sender.send(line);
        };
        spawn(move || copy(source, sink, report))?;
    }
    Ok(())
}

/// Copies one direction of a connection until either side closes. Each line is reported before it is forwarded, so it
/// is always seen before its effects.
fn copy(source: TcpStream, mut sink: TcpStream, report: impl Fn(&str)) {
    let mut source = BufReader::new(source);
    let mut line = Vec::new();
    while matches!(source.read_until(b'\n', &mut line), Ok(1..)) {
        report(&String::from_utf8_lossy(&line));
        if sink.write_all(&line).is_err() {
            break;
        }
        line.clear();
    }
    // The other side may have closed already.
    let _: io::Result<()> = sink.shutdown(Shutdown::Write);
}

#[cfg(test)]
mod tests {
    use crossbeam_channel::unbounded;

    use super::*;

    #[test]
    fn bytes_pass_unchanged_and_lines_are_reported_with_both_names() {
        let (sender, lines) = unbounded();
        let mut relay = CapturingRelay::reserve("m1", sender).unwrap();
        let master = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        relay.open(master.local_addr().unwrap()).unwrap();
        let mut client = TcpStream::connect(relay.address).unwrap();
        let sent = "{\"EARLY\":1}\nno JSON\n{\"NAME\":\"w1\", \"A\":1.0}\n";
        client.write_all(sent.as_bytes()).unwrap();
        client.shutdown(Shutdown::Write).unwrap();
        let (mut link, _) = master.accept().unwrap();
        assert_eq!(io::read_to_string(&link).unwrap(), sent);
        link.write_all(b"{\"NAME\":\"m1\"}\n").unwrap();
        drop(link);
        assert_eq!(io::read_to_string(&client).unwrap(), "{\"NAME\":\"m1\"}\n");
        let seen: Vec<String> = lines.try_iter().map(|line| [line.from, line.to, line.text].join(" ")).collect();
        assert_eq!(seen, [r#"w1 m1 {"NAME":"w1", "A":1.0}"#, r#"m1 w1 {"NAME":"m1"}"#]);
    }

    #[test]
    fn a_closed_relay_refuses_connections_and_opens_again_on_its_port() {
        let mut relay = CapturingRelay::reserve("m1", unbounded().0).unwrap();
        for _ in 0..2 {
            assert_eq!(TcpStream::connect(relay.address).unwrap_err().kind(), io::ErrorKind::ConnectionRefused);
            let master = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
            relay.open(master.local_addr().unwrap()).unwrap();
            let _caller = TcpStream::connect(relay.address).unwrap();
            master.accept().unwrap();
            relay.close().unwrap();
        }
    }
}
