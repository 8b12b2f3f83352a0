//! Runs a master behind a TCP and UDP proxy, which captures the forwarded datagrams and can drop them.

use std::io;
use std::net::{Shutdown, UdpSocket};
use std::sync::{Arc, Mutex, MutexGuard, Weak};
use std::thread;
use std::time::Duration;

use super::ports::free_port;
use super::server::TestServer;
use super::site::SecuredDir;
use super::{NodeProcess, wait_for};

pub(crate) struct Tap {
    /// The master, which advertises the forwarded `address`.
    pub(crate) node: NodeProcess,
    pub(crate) address: String,
    state: Arc<Mutex<TapState>>,
    _tcp: TestServer,
}

pub(crate) struct TapState {
    /// Datagrams longer than this are dropped.
    pub(crate) max_bytes: usize,
    /// The datagrams that were passed to the node.
    pub(crate) captured: Vec<Vec<u8>>,
}

impl Tap {
    pub(crate) fn start(site: &SecuredDir, options: &str) -> Tap {
        let udp = wait_for("a free port", || UdpSocket::bind(("127.0.0.1", free_port())).ok());
        let address = udp.local_addr().unwrap();
        let node = site.node(&format!("{options} --advertise {address}"));
        let state = Arc::new(Mutex::new(TapState { max_bytes: usize::MAX, captured: Vec::new() }));
        let port = node.port;
        let shared = Arc::downgrade(&state);
        let tcp = TestServer::forwarding(address.port(), port, |_, mut source, mut sink| {
            let _ = sink.set_nodelay(true).and_then(|()| io::copy(&mut source, &mut sink));
            let _ = sink.shutdown(Shutdown::Both);
        });
        thread::spawn(move || forward_datagrams(&udp, port, &shared));
        Tap { node, address: address.to_string(), state, _tcp: tcp }
    }

    pub(crate) fn state(&self) -> MutexGuard<'_, TapState> {
        self.state.lock().unwrap()
    }
}

/// Forwards datagrams to the node and back. The node only answers echo requests here, so its datagrams go to the sender
/// of the last one.
fn forward_datagrams(socket: &UdpSocket, port: u16, state: &Weak<Mutex<TapState>>) {
    socket.set_read_timeout(Some(Duration::from_millis(200))).unwrap();
    let mut buffer = [0; 4096];
    let mut requester = None;
    while let Some(state) = state.upgrade() {
        let Ok((count, from)) = socket.recv_from(&mut buffer) else { continue };
        let bytes = &buffer[..count];
        let mut state = state.lock().unwrap();
        if from.port() == port {
            let _ = requester.map(|requester| socket.send_to(bytes, requester));
        } else if count <= state.max_bytes && socket.send_to(bytes, ("127.0.0.1", port)).is_ok() {
            requester = if bytes.starts_with(br#"{"ECHO""#) { Some(from) } else { requester };
            state.captured.push(bytes.to_vec());
        }
    }
}
