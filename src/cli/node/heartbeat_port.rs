//! Answers heartbeats from remote peers on behalf of a node that only listens on loopback.
//!
//! This listener only knows the node's id and name and the peers' addresses. It has its own sockets and threads, so
//! nothing that it receives can reach the node. Connections from other addresses are closed without being read, and all
//! requests except `HEARTBEAT` are refused.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind, Read, Write};
use std::net::{IpAddr, SocketAddr, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, PoisonError};
use std::thread;
use std::time::{Duration, Instant};

use mutirao_state_machine::Identity;
use mutirao_wire::third_party::HeartbeatDetails;
use mutirao_wire::time::Time;
use mutirao_wire::{Body, Decoded, Edge, ErrorAnswer, ErrorCode, HeartbeatAnswer, Message, Prepared};

/// The maximum number of connections per peer. A new one evicts the oldest, because many programs never close their
/// connections.
const MAX_CONNECTIONS: usize = 16;

/// A connection is closed after this many non-heartbeat lines, which prevents an endless exchange of errors.
const MAX_REFUSALS: u32 = 8;

/// A connection is closed if it neither sends nor reads for this long.
const IDLE_TIMEOUT: Duration = Duration::from_secs(600);

/// The refusal for any other request. It is short enough not to be truncated when another node quotes it.
const ONLY_HEARTBEATS: &str = "it answers only HEARTBEAT unless started with --host 0.0.0.0 --insecure";

/// The state shared by all listening sockets.
pub(super) struct HeartbeatPort {
    identity: Identity,
    /// The addresses that may connect, each with its open connections, oldest first.
    peers: Mutex<BTreeMap<IpAddr, Vec<Arc<TcpStream>>>>,
}

impl HeartbeatPort {
    pub(super) fn new(identity: Identity) -> Arc<HeartbeatPort> {
        Arc::new(HeartbeatPort { identity, peers: Mutex::default() })
    }

    /// Accepts new connections from these addresses only.
    pub(super) fn allow(&self, addresses: &[IpAddr]) {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        peers.retain(|address, _| addresses.contains(address));
        for address in addresses {
            peers.entry(*address).or_default();
        }
    }

    /// Listens on `address` until the process exits. Returns the bound address.
    pub(super) fn listen(self: &Arc<Self>, address: SocketAddr) -> io::Result<SocketAddr> {
        let listener = TcpListener::bind(address)?;
        let bound = listener.local_addr()?;
        let port = Arc::clone(self);
        thread::Builder::new().name("heartbeats".to_owned()).spawn(move || {
            loop {
                if listener.accept().and_then(|(stream, remote)| port.admit(stream, remote.ip())).is_err() {
                    // Back off, because the process has run out of file descriptors or threads.
                    thread::sleep(Duration::from_millis(100));
                }
            }
        })?;
        Ok(bound)
    }

    fn admit(self: &Arc<Self>, stream: TcpStream, remote: IpAddr) -> io::Result<()> {
        let mut peers = self.peers.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(open) = peers.get_mut(&remote) else { return Ok(()) };
        // Drop finished connections. A live connection's thread holds a second reference.
        open.retain(|stream| Arc::strong_count(stream) > 1);
        if open.len() >= MAX_CONNECTIONS {
            disconnect(&open.remove(0));
        }
        let stream = Arc::new(stream);
        open.push(Arc::clone(&stream));
        let identity = self.identity.clone();
        thread::Builder::new().name("heartbeats".to_owned()).spawn(move || {
            // After any error, the peer simply reconnects.
            let _: io::Result<()> = serve(&stream, &identity);
            disconnect(&stream);
        })?;
        Ok(())
    }
}

fn disconnect(stream: &TcpStream) {
    // This only fails if the peer has already disconnected.
    let _: io::Result<()> = stream.shutdown(std::net::Shutdown::Both);
}

fn serve(mut stream: &TcpStream, identity: &Identity) -> io::Result<()> {
    stream.set_write_timeout(Some(IDLE_TIMEOUT))?;
    let prepared = Prepared::new(&identity.server_id);
    let opened = Instant::now();
    let now = || Time::ZERO + opened.elapsed();
    let mut codec = Edge::inbound();
    let mut buffer = [0; 1024];
    let mut refusals = 0;
    let mut is_open = true;
    while is_open && refusals < MAX_REFUSALS {
        let timeout = codec.deadline().map(|due| due.since(now()) + Duration::from_millis(1));
        stream.set_read_timeout(Some(timeout.unwrap_or(IDLE_TIMEOUT)))?;
        let is_due = |kind| matches!(kind, ErrorKind::WouldBlock | ErrorKind::TimedOut) && timeout.is_some();
        let count = match stream.read(&mut buffer) {
            Err(error) if is_due(error.kind()) || error.kind() == ErrorKind::Interrupted => None,
            outcome => Some(outcome?),
        };
        is_open = count != Some(0);
        let mut input = &buffer[..count.unwrap_or(0)];
        let mut out = Vec::new();
        loop {
            let decoded = match count {
                None => codec.expire(&prepared, now(), &mut out),
                Some(0) => codec.finish(&prepared, now(), &mut out),
                Some(_) => codec.poll(&prepared, &mut input, now(), &mut out),
            };
            match decoded {
                None => break,
                Some(Decoded::Close(_)) => is_open = false,
                Some(Decoded::Message(request)) => {
                    refusals += u32::from(!matches!(request.body, Body::Heartbeat(_)));
                    if let Some(body) = answer(&request.body, identity) {
                        codec.render(&Message { id: request.id, body }, &mut out);
                    }
                }
                Some(Decoded::Refused(error) | Decoded::Ignored { refusal: Some(error), .. }) => {
                    refusals += 1;
                    codec.render(&error, &mut out);
                }
                Some(Decoded::Ignored { .. } | Decoded::Stray { .. }) => refusals += 1,
            }
        }
        stream.write_all(&out)?;
    }
    Ok(())
}

fn answer(request: &Body, identity: &Identity) -> Option<Body> {
    match request {
        Body::Heartbeat(heartbeat) => {
            // Leave `presence` unset, or the peer would expect this node to take part in elections and loans.
            let mut alive = HeartbeatAnswer { server_id: identity.server_id.clone(), presence: None, details: None };
            // Third-party programs may compare the whole line, so only native peers get the name.
            if heartbeat.presence.is_some() {
                let name = Some(identity.name.clone());
                alive.details = Some(Box::new(HeartbeatDetails { name, ..HeartbeatDetails::default() }));
            }
            Some(Body::HeartbeatAnswer(alive))
        }
        Body::Error(_) | Body::HeartbeatAnswer(_) | Body::StatusAck(_) | Body::LoanAnswer(_) => None,
        _ => Some(Body::Error(Box::new(ErrorAnswer::new(request.task(), ErrorCode::Forbidden, ONLY_HEARTBEATS)))),
    }
}

#[cfg(test)]
mod tests {
    use std::io::{BufRead, BufReader};

    use mutirao_wire::ServerId;

    use super::*;

    fn port_for(peer: &str) -> SocketAddr {
        let port = HeartbeatPort::new(Identity { server_id: ServerId::new("me").unwrap(), name: "beta".to_owned() });
        port.allow(&[peer.parse().unwrap()]);
        port.listen("127.0.0.1:0".parse().unwrap()).unwrap()
    }

    /// Sends `text` and returns the response line, which is empty if the connection closes.
    fn ask(mut stream: &TcpStream, text: &str) -> String {
        let mut line = String::new();
        let _ = stream.write_all(text.as_bytes()).and_then(|()| BufReader::new(stream).read_line(&mut line));
        line
    }

    #[test]
    fn a_peer_gets_answers_to_heartbeats_of_any_form_and_to_nothing_else() {
        let stream = TcpStream::connect(port_for("127.0.0.1")).unwrap();
        let alive = "{\"TASK\":\"HEARTBEAT\",\"RESPONSE\":\"ALIVE\",\"SERVER_ID\":\"me\"}\n";
        assert_eq!(ask(&stream, "{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\"}\n{\"TASK\":\"HEARTBEAT\"}\n"), alive);
        assert!(ask(&stream, r#"{"SERVER_UUID":"A","TASK":"HEARTBEAT"}"#).starts_with(r#"{"SERVER_UUID":"me","#));
        for task in ["LOAD", "ELECT", "JOBS", "SUBMIT"] {
            let answer = ask(&stream, &format!("{{\"TASK\":\"{task}\",\"SERVICE\":\"sleep\"}}\n"));
            assert!(answer.contains("FORBIDDEN") && answer.contains("--insecure"), "{answer}");
        }
        assert!((0..MAX_REFUSALS).any(|_| ask(&stream, "{\"TASK\":\"LOAD\"}\n").is_empty()));
    }

    #[test]
    fn a_native_peer_gets_the_name_but_no_presence() {
        let stream = TcpStream::connect(port_for("127.0.0.1")).unwrap();
        let heartbeat = r#"{"TASK":"HEARTBEAT","ID":"1","SERVER_ID":"a","NAME":"alpha","ADDRESS":"127.0.0.1:1","ROLE":"master","GROUP":"g","CPU":0,"MEMORY":0,"PENDING":0,"RUNNING":0,"WORKERS":0,"SATURATED":false}"#;
        let alive = r#"{"TASK":"HEARTBEAT","RESPONSE":"ALIVE","ID":"1","SERVER_ID":"me","NAME":"beta"}"#;
        assert_eq!(ask(&stream, &format!("{heartbeat}\n")).trim_end(), alive);
    }

    #[test]
    fn another_machine_gets_no_answer() {
        let stream = TcpStream::connect(port_for("192.0.2.1")).unwrap();
        assert_eq!(ask(&stream, "{\"TASK\":\"HEARTBEAT\"}\n"), "");
    }

    #[test]
    fn a_peer_that_never_closes_its_connections_loses_the_oldest() {
        let address = port_for("127.0.0.1");
        let streams: Vec<_> = (0..=MAX_CONNECTIONS).map(|_| TcpStream::connect(address).unwrap()).collect();
        assert!(ask(&streams[MAX_CONNECTIONS], "{\"TASK\":\"HEARTBEAT\"}\n").contains("ALIVE"));
        assert_eq!(ask(&streams[0], "{\"TASK\":\"HEARTBEAT\"}\n"), "");
    }
}
