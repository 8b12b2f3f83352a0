//! Tests that the event loop handles a TLS connection like any other.

use std::sync::Arc;

use mio::net::TcpStream as Socket;
use mutirao_transport::stream::Transport;
use rustls::pki_types::PrivatePkcs8KeyDer;
use rustls::{ClientConnection, RootCertStore, ServerConnection, StreamOwned};
use socket2::SockRef;

use super::work::LoopFixture;
use super::*;

struct TestTlsTransport {
    socket: Socket,
    tls: ServerConnection,
}

impl Read for TestTlsTransport {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        loop {
            match self.tls.reader().read(buffer) {
                Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
                done => return done,
            }
            self.tls.read_tls(&mut self.socket)?;
            self.tls.process_new_packets().map_err(io::Error::other)?;
        }
    }
}

impl Write for TestTlsTransport {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.flush()?;
        self.tls.writer().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        while self.tls.wants_write() {
            self.tls.write_tls(&mut self.socket)?;
        }
        Ok(())
    }
}

impl Transport for TestTlsTransport {
    fn socket(&mut self) -> &mut Socket {
        &mut self.socket
    }

    fn end(&mut self) -> io::Result<()> {
        self.tls.send_close_notify();
        self.flush()?;
        self.socket.shutdown(std::net::Shutdown::Write)
    }

    fn short_read_drains(&self) -> bool {
        false
    }
}

#[test]
fn a_layer_such_as_tls_needs_nothing_from_the_event_loop() {
    const ROUND: usize = 20_000;
    let mut bench = LoopFixture::new(|_| {});
    let made = rcgen::generate_simple_self_signed(vec!["localhost".to_owned()]).unwrap();
    let certificate = made.cert.der().clone();
    let key = PrivatePkcs8KeyDer::from(made.signing_key.serialize_der());
    let server = mutirao_transport::tls::server_builder().with_no_client_auth();
    let server = server.with_single_cert(vec![certificate.clone()], key.into()).unwrap();
    let mut roots = RootCertStore::empty();
    roots.add(certificate).unwrap();
    let client = mutirao_transport::tls::client_builder().with_root_certificates(roots).with_no_client_auth();

    let stream = TcpStream::connect(bench.address).unwrap();
    let mut slot = None;
    bench.run_until("the connection is accepted", |bench| {
        slot = bench.reactor.sockets.connections.iter().next().map(|(slot, _)| slot);
        slot.is_some()
    });
    let connection = bench.reactor.sockets.connections.get(slot.unwrap()).unwrap();
    let same = SockRef::from(&*connection.stream.socket()).try_clone().unwrap();
    let mut socket = Socket::from_std(same.into());
    let both = mio::Interest::READABLE.add(mio::Interest::WRITABLE);
    bench
        .reactor
        .poller
        .registry()
        .register(&mut socket, crate::event_loop::tokens::connection(slot.unwrap()), both)
        .unwrap();
    let layer = TestTlsTransport { socket, tls: ServerConnection::new(Arc::new(server)).unwrap() };
    connection.stream = mutirao_transport::stream::TransportStream::Layered(Box::new(layer));

    let asker = thread::spawn(move || {
        let tls = ClientConnection::new(Arc::new(client), "localhost".try_into().unwrap()).unwrap();
        let mut stream = BufReader::new(StreamOwned::new(tls, stream));
        for _ in 0..3 {
            // The responses exceed the buffer capacity.
            stream.get_mut().write_all(&b"{\"TASK\":\"LOAD\"}\n".repeat(ROUND)).unwrap();
            for _ in 0..ROUND {
                let mut line = String::new();
                stream.read_line(&mut line).unwrap();
                assert!(line.starts_with("{\"TASK\":\"LOAD\",\"RESPONSE\":\"OK\""), "{line}");
            }
        }
    });
    bench.run_until("everything is answered", |_| asker.is_finished());
    asker.join().unwrap();
    bench.run_until("the connection has ended", |bench| bench.reactor.sockets.connections.get(slot.unwrap()).is_none());
}
