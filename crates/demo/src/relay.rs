//! A TCP relay in front of a master. It passes all bytes on unchanged, and reports the JSON lines among them.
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

/// Connections that may wait to be accepted.
const BACKLOG: i32 = 128;

/// A line that one node has sent to another.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Line {
    /// Name of the sender.
    pub(super) from: String,
    /// Name of the receiver.
    pub(super) to: String,
    /// The line as it was sent, without its newline.
    pub(super) text: String,
    /// The same line, parsed.
    pub(super) json: Value,
}

impl Line {
    /// Returns `None` if the text is not JSON.
    pub(super) fn parse(from: &str, to: &str, text: &str) -> Option<Line> {
        let json = serde_json::from_str(text).ok()?;
        Some(Line { from: from.to_owned(), to: to.to_owned(), text: text.trim_end().to_owned(), json })
    }
}

/// A port on loopback that leads to one master. While it is closed, it stays reserved and refuses connections, like the
/// port of a dead node.
pub(super) struct Relay {
    /// The address that the master advertises.
    pub(super) address: SocketAddr,
    name: String,
    socket: Option<Socket>,
    open: Option<Open>,
    tell: Sender<Line>,
}

/// The state of a relay that accepts connections.
struct Open {
    target: SocketAddr,
    is_closing: Arc<AtomicBool>,
    acceptor: JoinHandle<()>,
}

impl Relay {
    /// Reserves a free port for the master with this name.
    pub(super) fn reserve(name: &str, tell: Sender<Line>) -> io::Result<Relay> {
        let socket = bind((Ipv4Addr::LOCALHOST, 0).into())?;
        let address = socket.local_addr()?.as_socket().ok_or(io::ErrorKind::AddrNotAvailable)?;
        Ok(Relay { address, name: name.to_owned(), socket: Some(socket), open: None, tell })
    }

    /// Where the master itself listens; `None` while the relay is closed.
    pub(super) fn target(&self) -> Option<SocketAddr> {
        self.open.as_ref().map(|open| open.target)
    }

    /// Passes connections on to this address. Does nothing if the relay is open.
    pub(super) fn open(&mut self, target: SocketAddr) -> io::Result<()> {
        let Some(socket) = self.socket.take() else { return Ok(()) };
        socket.listen(BACKLOG)?;
        let listener = TcpListener::from(socket);
        let is_closing = Arc::new(AtomicBool::new(false));
        let must_end = Arc::clone(&is_closing);
        let name = self.name.clone();
        let tell = self.tell.clone();
        let acceptor = spawn(move || {
            for caller in listener.incoming().take_while(|_| !must_end.load(Ordering::SeqCst)) {
                // After a failure the caller sees its connection closed, and calls again.
                let _: io::Result<()> = caller.and_then(|caller| connect(caller, target, &name, &tell));
            }
        })?;
        self.open = Some(Open { target, is_closing, acceptor });
        Ok(())
    }

    /// Refuses new connections. Existing ones last until either side closes them.
    pub(super) fn close(&mut self) -> io::Result<()> {
        let Some(open) = self.open.take() else { return Ok(()) };
        open.is_closing.store(true, Ordering::SeqCst);
        // This wakes the acceptor, unless another caller has just done so.
        let _: io::Result<TcpStream> = TcpStream::connect(self.address);
        // A panic there has been printed, and has closed the listener as well.
        let _ = open.acceptor.join();
        self.socket = Some(bind(self.address)?);
        Ok(())
    }
}

/// Takes a port without listening on it.
fn bind(address: SocketAddr) -> io::Result<Socket> {
    let socket = Socket::new(Domain::IPV4, Type::STREAM, None)?;
    // On Unix, earlier connections would otherwise block the port.
    socket.set_reuse_address(cfg!(unix))?;
    socket.bind(&address.into())?;
    Ok(socket)
}

fn spawn(work: impl FnOnce() + Send + 'static) -> io::Result<JoinHandle<()>> {
    thread::Builder::new().name("relay".to_owned()).spawn(work)
}

/// Connects a caller with the master. Lines are reported once the caller has given its `NAME` or, failing that, its
/// `SERVER_ID`.
fn connect(caller: TcpStream, address: SocketAddr, name: &str, tell: &Sender<Line>) -> io::Result<()> {
    let master = TcpStream::connect(address)?;
    let caller_name = Arc::new(OnceLock::<String>::new());
    for (source, sink, is_request) in [(caller.try_clone()?, master.try_clone()?, true), (master, caller, false)] {
        sink.set_nodelay(true)?;
        let caller_name = Arc::clone(&caller_name);
        let name = name.to_owned();
        let tell = tell.clone();
        let report = move |text: &str| {
            let Some(mut line) = Line::parse(&name, &name, text) else { return };
            if is_request && let Some(given) = line.json["NAME"].as_str().or(line.json["SERVER_ID"].as_str()) {
                caller_name.get_or_init(|| given.to_owned());
            }
            let Some(caller) = caller_name.get() else { return };
            caller.clone_into(if is_request { &mut line.from } else { &mut line.to });
            // The receiver is gone once the sprints are over.
            let _ = tell.send(line);
        };
        spawn(move || copy(source, sink, report))?;
    }
    Ok(())
}

/// Copies one direction until either side closes. A line is reported first, so no effect of it is seen before it.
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
        let (tell, lines) = unbounded();
        let mut relay = Relay::reserve("m1", tell).unwrap();
        let master = TcpListener::bind((Ipv4Addr::LOCALHOST, 0)).unwrap();
        relay.open(master.local_addr().unwrap()).unwrap();
        let mut caller = TcpStream::connect(relay.address).unwrap();
        let sent = "{\"EARLY\":1}\nno JSON\n{\"NAME\":\"w1\", \"A\":1.0}\n";
        caller.write_all(sent.as_bytes()).unwrap();
        caller.shutdown(Shutdown::Write).unwrap();
        let (mut link, _) = master.accept().unwrap();
        assert_eq!(io::read_to_string(&link).unwrap(), sent);
        link.write_all(b"{\"NAME\":\"m1\"}\n").unwrap();
        drop(link);
        assert_eq!(io::read_to_string(&caller).unwrap(), "{\"NAME\":\"m1\"}\n");
        let seen: Vec<String> = lines.try_iter().map(|line| [line.from, line.to, line.text].join(" ")).collect();
        assert_eq!(seen, [r#"w1 m1 {"NAME":"w1", "A":1.0}"#, r#"m1 w1 {"NAME":"m1"}"#]);
    }

    #[test]
    fn a_closed_relay_refuses_connections_and_opens_again_on_its_port() {
        let mut relay = Relay::reserve("m1", unbounded().0).unwrap();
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
