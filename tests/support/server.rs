//! The TCP listeners on which all fake servers in the tests are built.

use std::net::{Ipv4Addr, Shutdown, TcpListener, TcpStream};
use std::sync::{Arc, Mutex, Weak};
use std::thread::{self, JoinHandle};

use super::ports::free_port;
use super::wait::wait_for;
use super::web::HttpConn;

/// A listener with a thread for each connection. When it is dropped, its port and all its connections close.
pub(crate) struct TestServer {
    /// The server's port on 127.0.0.1.
    pub(crate) port: u16,
    /// The accepted connections. `None` once the server is shutting down.
    streams: Arc<Mutex<Option<Vec<Weak<TcpStream>>>>>,
    acceptor: Option<JoinHandle<()>>,
}

impl TestServer {
    /// Listens on a free port, and calls `serve` with each connection. The connection closes when `serve` returns.
    pub(crate) fn start(serve: impl Fn(&TcpStream) + Send + Sync + 'static) -> TestServer {
        TestServer::on(free_port(), Arc::new(move |stream, _| serve(stream)))
    }

    /// Like `start`, on this port. `serve` also gets the index of the connection, counted from 0.
    pub(crate) fn on(port: u16, serve: Arc<ServeFn>) -> TestServer {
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
        TestServer { port, streams, acceptor: Some(acceptor) }
    }

    /// Proxies each connection on `port` to the port `to`. `copy` is called once per direction, with the direction (0
    /// towards `to`, 1 back), the source and the sink.
    pub(crate) fn forwarding(
        port: u16,
        to: u16,
        copy: impl Fn(usize, &TcpStream, &TcpStream) + Send + Sync + 'static,
    ) -> TestServer {
        let serve = move |outer: &TcpStream, _| {
            let Ok(inner) = TcpStream::connect((Ipv4Addr::LOCALHOST, to)) else { return };
            thread::scope(|scope| {
                scope.spawn(|| copy(1, &inner, outer));
                copy(0, outer, &inner);
            });
        };
        TestServer::on(port, Arc::new(serve))
    }

    pub(crate) fn address(&self) -> String {
        format!("127.0.0.1:{}", self.port)
    }

    /// The number of connections that the server has accepted.
    pub(crate) fn accepted(&self) -> usize {
        self.streams.lock().expect("no holder of this lock panics").as_ref().map_or(0, Vec::len)
    }

    /// Keeps the server running until the test program exits.
    pub(crate) fn forever(self) -> &'static TestServer {
        Box::leak(Box::new(self))
    }
}

/// A server's handler, which receives a connection and its index.
type ServeFn = dyn Fn(&TcpStream, usize) + Send + Sync;

impl Drop for TestServer {
    fn drop(&mut self) {
        let streams = self.streams.lock().expect("no holder of this lock panics").take().unwrap_or_default();
        // Connect once to wake the thread that is blocked in `accept`.
        let _ = TcpStream::connect((Ipv4Addr::LOCALHOST, self.port));
        let _ = self.acceptor.take().map(JoinHandle::join);
        for stream in streams.iter().filter_map(Weak::upgrade) {
            let _ = stream.shutdown(Shutdown::Both);
        }
    }
}

/// A listener whose connections the test accepts explicitly.
pub(crate) struct ManualServer {
    /// The server's port on 127.0.0.1.
    pub(crate) port: u16,
    /// The server's base URL.
    pub(crate) url: String,
    listener: TcpListener,
}

impl ManualServer {
    pub(crate) fn start() -> ManualServer {
        let listener = wait_for("a free port", || TcpListener::bind((Ipv4Addr::LOCALHOST, free_port())).ok());
        listener.set_nonblocking(true).expect("a listener can be made not to block");
        let address = listener.local_addr().expect("it is bound");
        ManualServer { port: address.port(), url: format!("http://{address}"), listener }
    }

    pub(crate) fn try_accept(&self) -> Option<TcpStream> {
        let (stream, _) = self.listener.accept().ok()?;
        stream.set_nonblocking(false).expect("a stream can be made to block");
        Some(stream)
    }

    /// Accepts the next connection as an HTTP connection.
    pub(crate) fn accept(&self) -> HttpConn {
        HttpConn::new(wait_for("a connection", || self.try_accept()))
    }
}
