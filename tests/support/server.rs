//! The one listener behind every server that a test plays.

use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};

use super::ports::free_port;
use super::wait::wait_for;

/// A listener with a thread for each connection. When it is dropped, its port and all its connections close.
pub(crate) struct Server {
    /// Its port on 127.0.0.1.
    pub(crate) port: u16,
    /// The connections so far; `None` once it stops.
    streams: Arc<Mutex<Option<Vec<Weak<TcpStream>>>>>,
    acceptor: Option<JoinHandle<()>>,
}

impl Server {
    /// Listens on a free port, and calls `serve` with each connection. The connection closes when `serve` returns.
    pub(crate) fn start(serve: impl Fn(&TcpStream) + Send + Sync + 'static) -> Server {
        Server::on(free_port(), Arc::new(move |stream, _| serve(stream)))
    }

    /// The same on this port. `serve` also gets the number of the connection, counted from 0.
    pub(crate) fn on(port: u16, serve: Arc<Serve>) -> Server {
        let listener = wait_for("the port to be free", || TcpListener::bind((Ipv4Addr::LOCALHOST, port)).ok());
        let streams = Arc::new(Mutex::new(Some(Vec::new())));
        let accepted = Arc::clone(&streams);
        let acceptor = thread::spawn(move || {
            for (number, stream) in listener.incoming().flatten().map(Arc::new).enumerate() {
                let Some(accepted) = &mut *accepted.lock().expect("no holder of this lock panics") else { return };
                accepted.push(Arc::downgrade(&stream));
                let serve = Arc::clone(&serve);
                thread::spawn(move || serve(&stream, number));
            }
        });
        Server { port, streams, acceptor: Some(acceptor) }
    }

    /// `127.0.0.1:port`.
    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The number of connections that it has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.streams.lock().expect("no holder of this lock panics").as_ref().map_or(0, Vec::len)
    }
}

/// What a server does with a connection and its number.
type Serve = dyn Fn(&TcpStream, usize) + Send + Sync;

impl Drop for Server {
    fn drop(&mut self) {
        let streams = self.streams.lock().expect("no holder of this lock panics").take().unwrap_or_default();
        // Wakes the acceptor.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
        let _ = self.acceptor.take().map(JoinHandle::join);
        for stream in streams.iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}
